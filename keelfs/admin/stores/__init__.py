"""Operations on whole object stores: ownership, garbage collection, and copying between stores."""
