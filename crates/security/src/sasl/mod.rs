//! The SASL mechanisms: SCRAM, PLAIN and OAUTHBEARER.
