"""The worst input of every operation and admin call, and the longest step that it costs the leader."""
