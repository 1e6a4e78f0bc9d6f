"""The commands and code that the documentation prints."""
