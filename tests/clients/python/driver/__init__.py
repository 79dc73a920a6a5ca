"""The driver of the Python libraries. enumeration/drivers.py has the protocol."""
