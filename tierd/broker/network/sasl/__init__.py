"""SASL authentication (PLAIN, SCRAM and OAUTHBEARER) and the management of SCRAM users."""
