//! Encodes an object key as the start of a sort key. The encoding preserves order, and stays unambiguous when a suffix is appended.
//!
//! A zero byte is written `00 FF`, the end of the key `00 01`: so `a` sorts before `a\0b` and both before
//! `ab`, exactly as the plain keys do, and a prefix of keys is a prefix of their escaped forms.

const END: [u8; 2] = [0x00, 0x01];

/// Escapes `text` without the terminator, which gives the common prefix of the sort keys of all keys that start with it.
pub fn prefix(text: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(text.len() + 24);
    for &byte in text {
        out.push(byte);
        if byte == 0 {
            out.push(0xFF);
        }
    }
    out
}

/// Escapes a complete key and adds the terminator. Callers append a suffix to order the rows of the same key.
pub fn encode(text: &[u8]) -> Vec<u8> {
    let mut out = prefix(text);
    out.extend_from_slice(&END);
    out
}

/// Splits a sort key into the plain key and the rest. `None` if it was not made by [`encode`].
pub fn split(sort_key: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    let mut out = Vec::with_capacity(sort_key.len());
    let mut bytes = sort_key.iter();
    loop {
        match *bytes.next()? {
            0 => match *bytes.next()? {
                0xFF => out.push(0),
                0x01 => return Some((out, bytes.as_slice())),
                _ => return None,
            },
            byte => out.push(byte),
        }
    }
}

/// The first byte string above every string that begins with `prefix`; `None` if there is none.
pub fn after_prefix(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte < 0xFF)?;
    let mut out = prefix[..=last].to_vec();
    out[last] += 1;
    Some(out)
}
