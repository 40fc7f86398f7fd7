//! SHA-256 from AWS-LC, which uses vector instructions on processors without SHA extensions.

use aws_lc_rs::digest::{self, SHA256};

pub struct Sha256(digest::Context);

impl Default for Sha256 {
    fn default() -> Self {
        Self(digest::Context::new(&SHA256))
    }
}

impl Sha256 {
    pub fn digest(data: impl AsRef<[u8]>) -> [u8; 32] {
        let digest = digest::digest(&SHA256, data.as_ref());
        std::array::from_fn(|at| digest.as_ref()[at])
    }

    pub fn update(&mut self, data: impl AsRef<[u8]>) {
        self.0.update(data.as_ref());
    }

    pub fn finalize(self) -> [u8; 32] {
        let digest = self.0.finish();
        std::array::from_fn(|at| digest.as_ref()[at])
    }
}

impl std::fmt::Debug for Sha256 {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Sha256")
    }
}
