"""Rules for quota policies: their settings and admission."""
