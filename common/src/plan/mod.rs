//! Capacity planning: usable space, risk of data loss, downtime and repair time of each scheme that a set of sites
//! can run (`deploy/docs/planning.md` describes the model).
//!
//! Pure and deterministic. Space and placement come from the real layout code. The limits on a request bound the work.

mod assumptions;
mod error;
mod failures;
mod monte_carlo;
mod placement;
mod request;
mod risk;
mod scheme;
#[cfg(test)]
mod tests;
mod transfer;
mod year;

pub use assumptions::{PlanAssumptions, StatedAssumption};
pub use error::{MAX_NODES, PlanError};
pub use monte_carlo::{Simulated, SimulatedLoss};
pub use request::{OffSite, PlanRequest, PlanSite};
pub use scheme::Scheme;

use failures::Failures;
use placement::Placement;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use year::{YEAR_HOURS, within_a_year};

/// Response of PlanCluster.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Plan {
    pub sites: Vec<PlanSite>,
    pub assumptions: PlanAssumptions,
    /// The assumptions as text, each with its source.
    pub stated_assumptions: Vec<StatedAssumption>,
    pub schemes: Vec<SchemeEstimate>,
    /// The schemes that these sites cannot run.
    pub excluded: Vec<ExcludedScheme>,
    /// The schemes of the newest layout, if the sites are the cluster's.
    pub current: Vec<Scheme>,
    /// Limitations of the estimates.
    pub caveats: Vec<String>,
    #[serde(default)]
    pub off_site: OffSite,
}

/// Estimates for one storage scheme on the sites of a plan.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SchemeEstimate {
    pub scheme: Scheme,
    pub name: String,
    pub usable_bytes: u64,
    /// How many arbitrary sites can be destroyed at once without data loss.
    pub survives_sites: usize,
    /// How many arbitrary disks can fail at once without data loss.
    pub survives_disks: usize,
    /// The probability that failed disks and destroyed sites lose data within a year.
    pub yearly_loss: f64,
    /// The probability that a bad sector destroys a block within a year.
    pub yearly_block_loss: f64,
    /// The expected hours a year in which some writes fail.
    pub hours_without_writes: f64,
    /// The expected hours a year in which some data cannot be read.
    pub hours_without_reads: f64,
    /// The longest time to refill a new disk. Absent if nothing can be restored.
    pub disk_repair_secs: Option<f64>,
    /// The longest time to refill a whole site. Absent if nothing can be restored.
    pub site_repair_secs: Option<f64>,
    pub rates: TransferRates,
    /// A caveat to consider before choosing this scheme.
    pub note: Option<String>,
}

/// Predicted transfer rates.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct TransferRates {
    /// The repair rate of the disk that takes longest to refill. Restoring a fragment fetches twice as much.
    pub repair_bytes_per_sec: Option<f64>,
    /// The download rate that the other sites' uplinks allow at the slowest site. Absent if every site has all data.
    pub download_bytes_per_sec: Option<f64>,
}

/// A scheme that the sites cannot run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ExcludedScheme {
    pub scheme: Scheme,
    pub name: String,
    pub reason: String,
}

const CAVEATS: [&str; 2] = [
    "Failures are taken to be independent, which flatters the safest schemes most.",
    "Operator mistakes, bugs and attacks are not counted. Keep a backup.",
];

/// Says which gateways and bridges the estimates include.
fn network_caveat(PlanRequest { sites, off_site, .. }: &PlanRequest) -> String {
    let gateways = sites.iter().filter(|site| !site.no_gateway).count();
    let open = sites.iter().filter(|site| !site.no_open_port).count();
    if gateways == sites.len() && open == sites.len() {
        return "The figures assume that every site has an open port and a gateway. If only one site has them, requests fail whenever \
                that site is down, and repairs between the other sites share its uplink."
            .to_owned();
    }
    let off_site_suffix =
        |count: usize| if count == 0 { String::new() } else { format!(" (and {count} off site)") };
    format!(
        "The figures count a gateway at {gateways} of {} sites{}, and an open port at {open}{}. Requests need one of each, and \
         traffic between closed sites also uses the uplink of an open one.",
        sites.len(),
        off_site_suffix(off_site.gateways),
        off_site_suffix(off_site.bridges)
    )
}

/// Estimates every scheme with the closed-form model.
pub fn plan(request: &PlanRequest) -> Result<Plan, PlanError> {
    request.validate()?;
    let (mut schemes, mut excluded) = (Vec::new(), Vec::new());
    for scheme in Scheme::ALL {
        match Placement::new(request, scheme) {
            Ok(placement) => schemes.push(estimate(scheme, &placement, &request.assumptions)),
            Err(reason) => excluded.push(ExcludedScheme { scheme, name: scheme.to_string(), reason }),
        }
    }
    Ok(Plan {
        sites: request.sites.clone(),
        assumptions: request.assumptions,
        stated_assumptions: request.assumptions.stated(),
        schemes,
        excluded,
        current: Vec::new(),
        caveats: std::iter::once(network_caveat(request)).chain(CAVEATS.map(str::to_owned)).collect(),
        off_site: request.off_site,
    })
}

/// The predicted repair and download rates of one scheme.
pub fn rates(request: &PlanRequest, scheme: Scheme) -> Result<TransferRates, PlanError> {
    Ok(transfer_rates(&place(request, scheme)?, &request.assumptions))
}

/// Estimates the losses of one scheme by a Monte Carlo run. It ends when both kinds of loss have occurred `cases`
/// times, or after a fixed amount of work. The same seed gives the same result.
pub fn simulate(
    request: &PlanRequest,
    scheme: Scheme,
    seed: u64,
    cases: u64,
) -> Result<Simulated, PlanError> {
    let placement = place(request, scheme)?;
    Ok(monte_carlo::run(&placement, &Failures::new(&placement, &request.assumptions), seed, cases))
}

fn place(request: &PlanRequest, scheme: Scheme) -> Result<Placement, PlanError> {
    request.validate()?;
    Placement::new(request, scheme).map_err(|reason| PlanError::Excluded { scheme, reason })
}

fn transfer_rates(placement: &Placement, assumptions: &PlanAssumptions) -> TransferRates {
    TransferRates {
        repair_bytes_per_sec: transfer::slowest_disk(placement, assumptions).map(|it| it.bytes / it.secs),
        download_bytes_per_sec: transfer::download_rate(placement),
    }
}

fn estimate(scheme: Scheme, placement: &Placement, assumptions: &PlanAssumptions) -> SchemeEstimate {
    let failures = Failures::new(placement, assumptions);
    let (survives_sites, survives_disks) = risk::tolerance(placement);
    SchemeEstimate {
        scheme,
        name: scheme.to_string(),
        usable_bytes: placement.usable,
        survives_sites,
        survives_disks,
        yearly_loss: within_a_year(risk::loss_rate(placement, &failures)),
        yearly_block_loss: within_a_year(risk::block_loss_rate(placement, &failures)),
        hours_without_writes: risk::write_downtime(placement, &failures) * YEAR_HOURS,
        hours_without_reads: risk::read_downtime(placement, &failures) * YEAR_HOURS,
        disk_repair_secs: transfer::slowest_disk(placement, assumptions).map(|refill| refill.secs),
        site_repair_secs: transfer::slowest_site(placement, assumptions).map(|refill| refill.secs),
        rates: transfer_rates(placement, assumptions),
        note: note(scheme, placement),
    }
}

fn note(scheme: Scheme, placement: &Placement) -> Option<String> {
    const CODED: &str = "Erasure coding survives one loss, not two.";
    let text = match (scheme, (placement.paired_fraction() * 100.0).round()) {
        (Scheme::Coded, percent) if percent >= 1.0 => {
            format!("{CODED} To use the larger sites, {percent} % of the data is stored as two whole copies.")
        }
        (Scheme::Coded, _) => CODED.to_owned(),
        (Scheme::Witness, _) => {
            "With a witness, writes continue while a site is down, until the witness's spool is full."
                .to_owned()
        }
        _ => return None,
    };
    let nodes_at = |site: usize| placement.nodes.iter().filter(|node| node.site == site).count();
    if placement.nodes.iter().any(|node| 2 * nodes_at(node.site) >= placement.nodes.len()) {
        return Some(format!(
            "{text} One site has half of the nodes or more: if it is lost, it cannot be replaced, because a layout change \
             needs a majority of the nodes."
        ));
    }
    Some(text)
}
