"""General formats of files: text tables, compressed files, arrays and spreadsheets. It imports only `errors`."""
