//! The server-side encryption mode that a client requested for an object, and its text form in the metadata.

use crate::crypt::KeyCheck;

/// An S3 encryption mode. Only [`Encryption::Customer`] changes how an object is stored; the others are labels that are reported back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Encryption {
    /// SSE-S3.
    Aes256,
    /// SSE-KMS.
    Kms(KmsLabel),
    /// SSE-C, with the check value that verifies the customer's key.
    Customer(KeyCheck),
}

/// The parameters of a request for `aws:kms`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KmsLabel {
    pub key_id: String,
    /// The encryption context, as the client sent it.
    pub context: Option<String>,
    pub bucket_key: bool,
}

impl Encryption {
    /// Formats the mode as `AES256`, `aws:kms BUCKET_KEY HEX_CONTEXT KEY_ID` or `customer HEX_SALT HEX_MAC`. An absent context is `-`.
    pub(super) fn format(&self) -> String {
        match self {
            Self::Aes256 => "AES256".to_owned(),
            Self::Kms(KmsLabel { key_id, context, bucket_key }) => {
                let context = context.as_ref().map_or_else(|| "-".to_owned(), hex::encode);
                format!("aws:kms {bucket_key} {context} {key_id}")
            }
            Self::Customer(KeyCheck { salt, mac }) => {
                format!("customer {} {}", hex::encode(salt), hex::encode(mac))
            }
        }
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut words = text.splitn(4, ' ');
        match words.next()? {
            "AES256" => Some(Self::Aes256),
            "aws:kms" => {
                let bucket_key = words.next()?.parse().ok()?;
                let context = match words.next()? {
                    "-" => None,
                    context => Some(String::from_utf8(hex::decode(context).ok()?).ok()?),
                };
                Some(Self::Kms(KmsLabel { key_id: words.next()?.to_owned(), context, bucket_key }))
            }
            "customer" => {
                let mut check = KeyCheck { salt: [0; 16], mac: [0; 16] };
                hex::decode_to_slice(words.next()?, &mut check.salt).ok()?;
                hex::decode_to_slice(words.next()?, &mut check.mac).ok()?;
                Some(Self::Customer(check))
            }
            _ => None,
        }
    }
}
