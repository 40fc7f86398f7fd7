//! Takes a site of an emulated cluster down, and brings it back.

use super::emulator::Emulator;
use super::script::Action;
use super::store::Store;
use super::topology::Topology;
use anyhow::Result;

/// Cuts a site off. In the client's own site, which would then reach nothing, the nodes are stopped instead.
#[derive(Clone)]
pub(super) struct SiteFault {
    pub(super) site: String,
    /// Such as `With paris cut off`.
    pub(super) description: String,
    stopped: Vec<usize>,
    links: Vec<(usize, usize)>,
    /// Some of the other hosts can connect only through this site.
    pub(super) is_sole_bridge: bool,
    /// The links of those that are connected directly all the same, by hole punching. They stay up.
    pub(super) direct_links: Vec<(usize, usize)>,
}

impl SiteFault {
    pub(super) fn new(topology: &Topology, site: &str) -> Self {
        let (inside, outside): (Vec<_>, Vec<_>) =
            (0..topology.hosts.len()).partition(|host| topology.hosts[*host].zone == site);
        let (stopped, links, description) = if inside.contains(&topology.client()) {
            (inside, Vec::new(), format!("With the nodes in {site}, but no gateway, stopped"))
        } else {
            let links = inside.iter().flat_map(|&a| outside.iter().flat_map(move |&b| [(a, b), (b, a)]));
            (Vec::new(), links.collect(), format!("With {site} cut off"))
        };
        let dependent = topology.pairs_that_need(site);
        let punched = dependent.iter().filter(|(_, is_punched)| *is_punched);
        let direct_links = punched.flat_map(|&((a, b), _)| [(a, b), (b, a)]).collect();
        Self {
            site: site.to_owned(),
            description,
            stopped,
            links,
            is_sole_bridge: !dependent.is_empty(),
            direct_links,
        }
    }

    /// The same outage, during which the direct connections break. Nothing could open them again, so their links are cut.
    pub(super) fn breaking_direct_links(&self) -> Self {
        Self {
            description: format!(
                "{}, and the direct connections that it had introduced broken",
                self.description
            ),
            links: [&self.links[..], &self.direct_links].concat(),
            direct_links: Vec::new(),
            ..self.clone()
        }
    }

    pub(super) fn begin(&self, emulator: &Emulator, store: &mut Store) -> Result<()> {
        emulator.apply(&Action::Cut(self.links.clone()));
        self.stopped.iter().try_for_each(|host| store.kill_storage(*host))
    }

    pub(super) fn end(&self, emulator: &Emulator, store: &mut Store) -> Result<()> {
        emulator.apply(&Action::Heal(self.links.clone()));
        self.stopped.iter().try_for_each(|host| store.start_host(*host))
    }
}
