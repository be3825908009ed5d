"""The server of torch's TCPStore, through which ranks connect their groups."""
