"""Spares HTTP clients that only reach local servers from loading the system's certificate authorities."""

from pathlib import Path

NO_AUTHORITIES = {"SSL_CERT_FILE": "", "SSL_CERT_DIR": str(Path(__file__).parent)}
"""Environment variables. Without them, creating a client takes a tenth of a second, and so does each ``httpx2.get``."""
