"""The privacy audit, which tests the guarantee of a private run with an attack."""
