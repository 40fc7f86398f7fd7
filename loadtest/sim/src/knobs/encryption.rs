//! Seed-derived settings for encryption: whether the keys change, and whether a node is dishonest.

use super::{EncryptionKnobs, Knobs, pick, rng};
use crate::options::{Dishonesty, Encryption, Members, Options, name_of};
use rand::RngExt as _;

impl Knobs {
    /// Picks encryption settings that are compatible with the membership mode already chosen, so that no other setting has to change.
    pub(super) fn draw_encryption(&mut self, options: &Options) {
        use Encryption::{Conversion, Off, On, Rotation};
        let random = &mut rng(options.seed, "encryption");
        let drawn = match pick(random, &[Off, On, On, Conversion, Rotation]) {
            drawn if drawn.works_with(self.members.kind) => drawn,
            _ if self.members.kind == Members::Conversion => Conversion,
            _ => Off,
        };
        let mode = options.encryption().unwrap_or(drawn);
        let drawn =
            pick(random, &[Dishonesty::Off, Dishonesty::Off, Dishonesty::Replies, Dishonesty::Tables]);
        let dishonesty =
            options.dishonesty().unwrap_or(if drawn.works_with(mode) { drawn } else { Dishonesty::Off });
        let forger = self.dishonest_node();
        let ends_with_recovery = mode != Off && (options.recovery || random.random_bool(0.3));
        self.encryption = EncryptionKnobs { mode, dishonesty, forger, ends_with_recovery };
    }

    /// Fails if the command line has asked for settings that exclude each other.
    pub(crate) fn check_encryption(&self) -> anyhow::Result<()> {
        let (EncryptionKnobs { mode, dishonesty, .. }, members) = (self.encryption, self.members.kind);
        anyhow::ensure!(
            mode.works_with(members),
            "--encryption {} does not work with --members {}: keys need a roster without the secret",
            name_of(&mode),
            name_of(&members)
        );
        anyhow::ensure!(
            self.shares.is_none() || !mode.changes_keys(),
            "--shares does not work with --encryption {}: use --encryption on or off",
            name_of(&mode)
        );
        anyhow::ensure!(
            dishonesty.works_with(mode),
            "--dishonest {} does not work with --encryption {}: use --encryption on",
            name_of(&dishonesty),
            name_of(&mode)
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_mode_is_drawn_and_changes_no_other_knob() {
        let mut drawn = std::collections::BTreeSet::new();
        for seed in 0..200 {
            let mut knobs = Knobs::draw(&Options { seed, ..Options::default() });
            knobs.check_encryption().unwrap();
            drawn.insert((name_of(&knobs.encryption.mode), name_of(&knobs.encryption.dishonesty)));
            let off = Knobs::draw(&Options { seed, encryption: Some(Encryption::Off), ..Options::default() });
            knobs.encryption = off.encryption;
            assert_eq!(format!("{knobs:?}"), format!("{off:?}"));
        }
        assert_eq!(drawn.len(), 7, "{drawn:?}");
    }

    #[test]
    fn encryption_gets_a_roster_unless_the_secret_is_asked_for() {
        for seed in 0..20 {
            let options = Options { seed, encryption: Some(Encryption::On), ..Options::default() };
            Knobs::draw(&options).check_encryption().unwrap();
            let with_secret = Knobs::draw(&Options { members: Some(Members::Secret), ..options });
            assert!(with_secret.check_encryption().is_err());
        }
    }
}
