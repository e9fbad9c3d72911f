"""Workers that span several ranks."""
