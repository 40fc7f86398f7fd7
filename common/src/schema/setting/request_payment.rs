//! The request payment setting. Hayloft has no billing, so only `BucketOwner` is accepted.

use super::{Refusal, Setting};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
pub struct RequestPayment {
    pub payer: Payer,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Payer {
    BucketOwner,
    Requester,
}

impl Setting for RequestPayment {
    const NUMBER: u16 = super::number::REQUEST_PAYMENT;
    const NAME: &'static str = "requestPayment";
    const ELEMENT: &'static str = "RequestPaymentConfiguration";

    fn check(&self) -> Result<(), Refusal> {
        match self.payer {
            Payer::BucketOwner => Ok(()),
            Payer::Requester => Err(Refusal::NotSupported("the Payer `Requester`")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_owner_pays() {
        assert_eq!(RequestPayment { payer: Payer::BucketOwner }.check(), Ok(()));
        assert!(matches!(RequestPayment { payer: Payer::Requester }.check(), Err(Refusal::NotSupported(_))));
    }
}
