"""Rules for budgets: their settings, usage reports, reservations and costs."""
