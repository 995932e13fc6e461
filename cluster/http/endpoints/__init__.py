"""The HTTP handlers that users and peers call, one module per resource."""
