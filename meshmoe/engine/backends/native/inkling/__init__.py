"""Describes Inkling 2 to the C library. The structures in this package match the C ones field by field."""
