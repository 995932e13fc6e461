"""Installs other releases beside this checkout, and runs a team that uses several of them."""
