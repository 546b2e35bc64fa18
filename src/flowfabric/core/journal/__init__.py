"""The vocabulary of a journal: roles, the stored order, drift, formats and the handlers' contract."""
