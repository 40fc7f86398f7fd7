//! The options with which a user gives the mixed load the sizes and requests of an application. Pure.

use crate::report::bytes_text;
use clap::{Args, ValueEnum};
use hayloft_common::config::size::{parse_duration, parse_size};
use rand::{Rng, RngExt as _};
use std::time::Duration;

/// The largest object of one PUT, as in S3.
const MAX_SIZE: u64 = 5 << 30;
const DEFAULT_RANGE_SIZE: u64 = 64 << 10;
const DEFAULT_MIX: [(Request, u16); 5] =
    [(Request::Get, 60), (Request::Head, 15), (Request::Put, 17), (Request::Delete, 4), (Request::List, 4)];

/// A kind of request in the mixed load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Request {
    Get,
    Head,
    Put,
    Delete,
    List,
    Range,
    Hot,
}

/// What the mixed load consists of.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
pub(crate) struct Shape {
    /// Object sizes of the mixed load, in equal shares, such as 4KiB,1MiB [default: 1KiB to 1MiB, most of them small].
    #[arg(long, value_name = "SIZES", value_delimiter = ',', value_parser = object_size)]
    sizes: Vec<u64>,
    /// Weights of its requests: get, head, put, delete, list, range, and hot, which always reads the same object of the largest size
    /// [default: get=60,head=15,put=17,delete=4,list=4].
    #[arg(long, value_name = "REQUEST=WEIGHT", value_delimiter = ',', value_parser = weighted_request)]
    mix: Vec<(Request, u16)>,
    /// Bytes that its range requests read [default: 64KiB].
    #[arg(long, value_name = "SIZE", value_parser = object_size)]
    range_size: Option<u64>,
    /// Search for the highest request rate at which none fails and the 99th percentile stays within this time, such as 250ms. This
    /// overloads the store.
    #[arg(long, value_name = "TIME", value_parser = latency_bound)]
    pub(crate) latency_bound: Option<Duration>,
}

fn object_size(text: &str) -> Result<u64, String> {
    let size = parse_size(text).map_err(|error| error.to_string())?;
    (1..=MAX_SIZE).contains(&size).then_some(size).ok_or_else(|| "a size is from 1 byte to 5GiB".to_owned())
}

fn latency_bound(text: &str) -> Result<Duration, String> {
    let bound = parse_duration(text).map_err(|error| error.to_string())?;
    let is_valid = (Duration::from_millis(1)..=Duration::from_secs(10)).contains(&bound);
    is_valid.then_some(bound).ok_or_else(|| "a bound is from 1ms to 10s; write its unit".to_owned())
}

fn weighted_request(text: &str) -> Result<(Request, u16), &'static str> {
    let parsed = text.split_once('=').and_then(|(name, weight)| {
        Some((Request::from_str(name, true).ok()?, weight.parse().ok().filter(|weight| *weight > 0)?))
    });
    parsed.ok_or("write get, head, put, delete, list, range or hot with a weight from 1 to 65535, such as get=80,put=20")
}

impl Shape {
    /// Whether an option is set that only the mixed load follows.
    pub(crate) fn changes_requests(&self) -> bool {
        !self.sizes.is_empty() || !self.mix.is_empty() || self.range_size.is_some()
    }

    fn mix(&self) -> &[(Request, u16)] {
        if self.mix.is_empty() { &DEFAULT_MIX } else { &self.mix }
    }

    fn total_weight(&self) -> u64 {
        self.mix().iter().map(|(_, weight)| u64::from(*weight)).sum()
    }

    pub(super) fn has(&self, request: Request) -> bool {
        self.mix().iter().any(|(other, _)| *other == request)
    }

    pub(super) fn draw(&self, random: &mut impl Rng) -> Request {
        let mut rest = random.random_range(0..self.total_weight());
        for &(request, weight) in self.mix() {
            let Some(later) = rest.checked_sub(weight.into()) else { return request };
            rest = later;
        }
        Request::Get
    }

    /// The size of an object; always the same for the same number.
    pub(super) fn size_of(&self, number: u32) -> u64 {
        if !self.sizes.is_empty() {
            return self.sizes[number as usize % self.sizes.len()];
        }
        // Hash the number, so that an object's size is independent of its popularity.
        match number.wrapping_mul(0x9e37_79b1) >> 24 {
            0..=127 => 1 << 10,
            128..=199 => 8 << 10,
            200..=239 => 64 << 10,
            240..=251 => 256 << 10,
            _ => 1 << 20,
        }
    }

    pub(super) fn largest_size(&self) -> u64 {
        self.sizes.iter().copied().max().unwrap_or(1 << 20)
    }

    pub(super) fn range_size(&self) -> u64 {
        self.range_size.unwrap_or(DEFAULT_RANGE_SIZE)
    }

    /// Such as `100 objects of 4KiB: 80 % get, 20 % put`.
    pub(crate) fn describe(&self, objects: u32) -> String {
        let sizes: Vec<_> = self.sizes.iter().copied().map(bytes_text).collect();
        let sizes = if sizes.is_empty() { "1KiB to 1MiB".to_owned() } else { sizes.join(", ") };
        let share = |&(request, weight): &(Request, u16)| {
            let name = match request {
                Request::Range => format!("ranges of {}", bytes_text(self.range_size())),
                other => format!("{other:?}").to_lowercase(),
            };
            format!("{:.0} % {name}", 100.0 * f64::from(weight) / self.total_weight() as f64)
        };
        format!(
            "{objects} objects of {sizes}: {}",
            self.mix().iter().map(share).collect::<Vec<_>>().join(", ")
        )
    }
}
