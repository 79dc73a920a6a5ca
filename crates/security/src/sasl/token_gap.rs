//! The checks of tokens that a listener's settings omit.

/// What a listener doesn't verify. The message says what to set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TokenGap {
    /// Tokens are unsigned.
    #[error(
        "OAUTHBEARER accepts unsigned tokens, so any client can log in as any user. Outside \
         development, set sasl.oauthbearer.jwks.endpoint.url"
    )]
    Signature,
    /// No issuer is expected, and the operator has not accepted that.
    #[error(
        "OAUTHBEARER accepts tokens of any issuer that signs with the JWKS endpoint's keys: set \
         sasl.oauthbearer.expected.issuer"
    )]
    Issuer,
    /// The same for the audience.
    #[error(
        "OAUTHBEARER accepts tokens without an audience, which may be meant for another service: \
         set sasl.oauthbearer.expected.audience"
    )]
    Audience,
    /// Like `Issuer`, with Strimzi's handler.
    #[error("Strimzi's handler accepts tokens of any issuer: set oauth.valid.issuer.uri")]
    StrimziIssuer,
    /// Like `Audience`, with Strimzi's handler.
    #[error("Strimzi's handler accepts tokens for any service: set oauth.check.audience")]
    StrimziAudience,
}

impl TokenGap {
    /// Returns the key with which the operator accepts this gap. Unsigned tokens need none,
    /// because only an explicit setting enables them.
    #[must_use]
    pub fn consent_key(self) -> Option<&'static str> {
        match self {
            TokenGap::Signature => None,
            TokenGap::Issuer | TokenGap::StrimziIssuer => {
                Some("sasl.oauthbearer.allow.unverified.issuer")
            }
            TokenGap::Audience | TokenGap::StrimziAudience => {
                Some("sasl.oauthbearer.allow.unverified.audience")
            }
        }
    }
}
