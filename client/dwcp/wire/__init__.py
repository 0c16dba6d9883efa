"""The requests and responses that applications can use directly, in `operations`."""
