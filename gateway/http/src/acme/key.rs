//! Generates the keys of accounts and certificates.

/// The curve is named, because the library's default may change, and an account must have P-256.
pub(super) fn generate() -> Result<rcgen::KeyPair, rcgen::Error> {
    rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

#[cfg(test)]
mod tests {
    use super::*;
    use instant_acme::Key;

    #[test]
    fn the_acme_client_accepts_a_generated_key() {
        assert!(Key::from_pkcs8_der(generate().unwrap().serialize_der().into()).is_ok());
    }
}
