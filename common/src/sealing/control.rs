//! Encryption and authentication of the access control rows: keys, buckets, aliases, admin tokens and settings.
//!
//! Storage nodes merge these rows field by field, so one MAC over a whole row would not survive a merge. Each last-writer-wins register
//! therefore has its own MAC (*tag*), which covers the row's id and the field's name, stamp and value. The immutable fields are
//! authenticated together with the `deleted` flag.

use super::{Sealable, context};
use crate::crdt::Lww;
use crate::crypt::{Generation, Keys, Rejection, Sealed, Tag};
use crate::schema::{AdminTokenRow, AliasRow, BucketRow, KeyRow, Row, SettingsRow};
use serde::Serialize;

/// Receives each tag of a row, with the message that it authenticates.
type Visit<'a> = &'a mut dyn FnMut(&[u8], &mut Option<Tag>);

/// A row whose fields are authenticated one by one.
trait Tagged: Row {
    fn visit_tags(&mut self, visit: Visit<'_>);

    fn add_tags(&mut self, keys: &Keys) {
        self.visit_tags(&mut |message, tag| *tag = keys.tag(message));
    }

    fn remove_tags(&mut self, keys: &Keys) -> Result<(), Rejection> {
        let mut result = Ok(());
        self.visit_tags(&mut |message, tag| result = result.and(keys.verify(message, tag.take())));
        result
    }

    fn oldest_tag(&self) -> Option<Generation> {
        let mut generations = Vec::new();
        self.clone().visit_tags(&mut |_, tag| generations.push(Tag::generation_of(*tag)));
        generations.into_iter().min()
    }
}

fn visit_register<R: Row>(
    visit: Visit<'_>,
    field: &str,
    id: &impl Serialize,
    register: &mut Lww<impl Serialize>,
) {
    visit(&context::<R>(field, &(id, register.stamp, &register.value)), &mut register.tag);
}

/// Implements [`Sealable`] for rows that hold no secret.
macro_rules! only_tagged {
    ($($row:ident),*) => {$(
        impl Sealable for $row {
            fn generation(&self) -> Option<Generation> {
                self.oldest_tag()
            }

            fn seal(&mut self, keys: &Keys) {
                self.add_tags(keys);
            }

            fn open(&mut self, keys: &Keys) -> Result<(), Rejection> {
                self.remove_tags(keys)
            }
        }
    )*};
}

only_tagged!(BucketRow, AliasRow, AdminTokenRow);

impl Tagged for BucketRow {
    fn visit_tags(&mut self, visit: Visit<'_>) {
        let immutable_fields = (self.id, self.created_ms, self.index_shards, self.deleted);
        visit(&context::<Self>("row", &immutable_fields), &mut self.tag);
        visit_register::<Self>(visit, "monotonic_reads", &self.id, &mut self.monotonic_reads);
        visit_register::<Self>(visit, "quotas", &self.id, &mut self.quotas);
        for (name, alias) in &mut self.aliases {
            visit_register::<Self>(visit, "aliases", &(self.id, name), alias);
        }
    }
}

impl Tagged for AliasRow {
    /// The tag does not cover the stamp, because storage nodes change the stamps of conditionally written rows.
    fn visit_tags(&mut self, visit: Visit<'_>) {
        visit(&context::<Self>("target", &(&self.name, self.target.value)), &mut self.target.tag);
    }
}

impl Tagged for AdminTokenRow {
    fn visit_tags(&mut self, visit: Visit<'_>) {
        let immutable_fields = (&self.id, self.secret, self.created_ms, self.deleted);
        visit(&context::<Self>("row", &immutable_fields), &mut self.tag);
        visit_register::<Self>(visit, "name", &self.id, &mut self.name);
        visit_register::<Self>(visit, "expires_ms", &self.id, &mut self.expires_ms);
        visit_register::<Self>(visit, "scope", &self.id, &mut self.scope);
    }
}

impl Tagged for KeyRow {
    fn visit_tags(&mut self, visit: Visit<'_>) {
        visit_register::<Self>(visit, "name", &self.id, &mut self.name);
        visit_register::<Self>(visit, "expires_ms", &self.id, &mut self.expires_ms);
        visit_register::<Self>(visit, "create_bucket", &self.id, &mut self.create_bucket);
        for (bucket, permissions) in &mut self.buckets {
            visit_register::<Self>(visit, "buckets", &(&self.id, bucket), permissions);
        }
        for (name, alias) in &mut self.local_aliases {
            visit_register::<Self>(visit, "local_aliases", &(&self.id, name), alias);
        }
    }
}

fn secret_context(row: &KeyRow) -> Vec<u8> {
    context::<KeyRow>("secret", &(&row.id, row.created_ms, row.deleted))
}

impl Sealable for KeyRow {
    fn generation(&self) -> Option<Generation> {
        self.oldest_tag().min(Some(Sealed::generation_of(self.sealed.as_ref())))
    }

    fn seal(&mut self, keys: &Keys) {
        self.sealed = keys.seal(&secret_context(self), self.secret.as_bytes());
        if self.sealed.is_some() {
            self.secret.clear();
        }
        self.add_tags(keys);
    }

    fn open(&mut self, keys: &Keys) -> Result<(), Rejection> {
        match self.sealed.take() {
            None => keys.accept_plaintext()?,
            Some(_) if !self.secret.is_empty() => return Err(Rejection::Altered),
            Some(sealed) => {
                let secret = keys.open(&secret_context(self), &sealed.0)?;
                self.secret = String::from_utf8(secret).map_err(|_| Rejection::Altered)?;
            }
        }
        self.remove_tags(keys)
    }
}

impl Tagged for SettingsRow {
    fn visit_tags(&mut self, visit: Visit<'_>) {
        for (number, document) in &mut self.documents {
            visit_register::<Self>(visit, "documents", &(self.bucket, number), document);
        }
    }
}

/// A document that has a tag is encrypted. The tag covers its ciphertext.
impl Sealable for SettingsRow {
    fn generation(&self) -> Option<Generation> {
        self.documents.values().map(|document| Tag::generation_of(document.tag)).min()
    }

    fn seal(&mut self, keys: &Keys) {
        for (number, document) in &mut self.documents {
            let context = context::<Self>("document", &(self.bucket, number, document.stamp));
            if let Some(sealed) = document.value.as_ref().and_then(|json| keys.seal(&context, json)) {
                document.value = Some(sealed.0);
            }
        }
        self.add_tags(keys);
    }

    fn open(&mut self, keys: &Keys) -> Result<(), Rejection> {
        let are_sealed: Vec<bool> = self.documents.values().map(|document| document.tag.is_some()).collect();
        self.remove_tags(keys)?;
        for ((number, document), is_sealed) in self.documents.iter_mut().zip(are_sealed) {
            if let Some(value) = document.value.as_mut().filter(|_| is_sealed) {
                let context = context::<Self>("document", &(self.bucket, number, document.stamp));
                *value = keys.open(&context, value)?.into();
            }
        }
        Ok(())
    }
}
