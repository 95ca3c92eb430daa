"""Reads files in general formats: text tables, compressed files and spreadsheets. It imports only `errors`."""
