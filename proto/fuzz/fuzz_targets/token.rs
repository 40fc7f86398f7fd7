//! Parses arbitrary text as a join token and as a recovery key, and arbitrary bytes under a valid checksum.
#![no_main]

use data_encoding::{Encoding, Specification};
use hayloft_proto::roster::{RecoveryKey, Token};
use std::sync::LazyLock;

static BASE32: LazyLock<Encoding> = LazyLock::new(|| {
    let mut crockford = Specification::new();
    crockford.symbols.push_str("0123456789ABCDEFGHJKMNPQRSTVWXYZ");
    crockford.encoding().unwrap()
});

/// Accepted input must parse again after it is formatted and retyped.
fn parse(text: &str) -> (Option<Token>, Option<RecoveryKey>) {
    let retyped = |text: String| text.to_lowercase().replace('0', "O").replace('1', "l\n");
    let token = text.parse::<Token>().ok();
    if let Some(token) = &token {
        assert_eq!(retyped(token.to_text()).parse().as_ref(), Ok(token));
    }
    let key = text.parse::<RecoveryKey>().ok();
    if let Some(key) = &key {
        assert_eq!(retyped(key.to_text()).parse().as_ref(), Ok(key));
    }
    (token, key)
}

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let text = String::from_utf8_lossy(bytes);
    parse(&text);
    parse(&format!("hl1-{text}"));

    let digits = BASE32.encode(bytes) + &BASE32.encode(blake3::hash(bytes).as_bytes())[..4];
    assert_eq!(parse(&digits).1, bytes.try_into().ok().map(RecoveryKey::new));
    let text = format!("hl1-{digits}");
    let is_token = bytes.get(32..).is_some_and(|addresses| str::from_utf8(addresses).is_ok());
    assert_eq!(parse(&text).0.map(|token| token.to_text()), is_token.then_some(text));
});
