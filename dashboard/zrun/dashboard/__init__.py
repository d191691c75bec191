"""The dashboard's pages, and the files that the browser loads."""
