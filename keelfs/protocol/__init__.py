"""The session protocol, for both of its ends: translation to the state machine's values, and the client's stream."""
