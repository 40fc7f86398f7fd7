//! Minimum-cost maximum flow, for [`super::compute`].
//!
//! It uses the primal-dual method (Ford and Fulkerson). Each round runs Dijkstra's algorithm on the reduced costs to find the *tight*
//! arcs, which lie on cheapest paths. It then saturates those paths with blocking flows (Dinic). Few rounds are needed, because all
//! costs are 0 or 1.
//!
//! Costs must not be negative. The result is deterministic: only integers are used, and arcs are tried in the order in which they were added.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

const UNREACHED: u32 = u32::MAX;
/// The potential added to vertices beyond the minimum cut. It exceeds the cost of any path.
const BEYOND_CUT: i32 = 1 << 24;

struct Arc {
    to: u32,
    /// The remaining capacity.
    residual: u32,
    cost: i32,
}

/// A flow network. Arc `2i` is the i-th one added, arc `2i + 1` its reverse.
pub(super) struct Network {
    arcs: Vec<Arc>,
    from: Vec<u32>,
    vertices: usize,
}

impl Network {
    pub(super) fn new(vertices: usize) -> Self {
        Self { arcs: Vec::new(), from: Vec::new(), vertices }
    }

    /// Adds a vertex and returns its number.
    pub(super) fn add_vertex(&mut self) -> usize {
        self.vertices += 1;
        self.vertices - 1
    }

    /// Adds an arc and returns its index for [`Network::flow`].
    pub(super) fn add(&mut self, from: usize, to: usize, capacity: u32, cost: u8) -> usize {
        self.arcs.push(Arc { to: to as u32, residual: capacity, cost: i32::from(cost) });
        self.arcs.push(Arc { to: from as u32, residual: 0, cost: -i32::from(cost) });
        self.from.extend([from as u32, to as u32]);
        self.arcs.len() - 2
    }

    /// The flow on an arc.
    pub(super) fn flow(&self, arc: usize) -> u32 {
        self.arcs[arc + 1].residual
    }

    /// Computes a minimum-cost maximum flow from `source` to `sink`. Returns its value and each vertex's price (potential):
    /// further arcs can make the flow larger or cheaper only if one of them has a negative reduced cost.
    pub(super) fn solve(&mut self, source: usize, sink: usize) -> (u64, Vec<i32>) {
        let outgoing = Outgoing::new(&self.from, self.vertices);
        let mut potential = vec![0i32; self.vertices];
        let mut total = 0;
        while self.raise_potentials(&outgoing, &mut potential, source, sink) {
            while let Some(level) = self.levels(&outgoing, &potential, source, sink) {
                total += self.push(&outgoing, &potential, &level, source, sink);
            }
        }
        (total, potential)
    }

    fn reduced(&self, arc: usize, potential: &[i32]) -> i32 {
        let Arc { to, cost, .. } = self.arcs[arc];
        cost + potential[self.from[arc] as usize] - potential[to as usize]
    }

    /// Raises the potentials by the distances from `source`. Returns false if `sink` is unreachable. In that case, the potentials beyond
    /// the minimum cut are raised so far that any new arc across the cut has a negative reduced cost.
    fn raise_potentials(
        &self,
        outgoing: &Outgoing,
        potential: &mut [i32],
        source: usize,
        sink: usize,
    ) -> bool {
        let mut distance = vec![i32::MAX; self.vertices];
        let mut queue = BinaryHeap::from([Reverse((0, source))]);
        distance[source] = 0;
        while let Some(Reverse((vertex_distance, vertex))) = queue.pop() {
            if vertex_distance > distance[vertex] {
                continue;
            }
            if vertex == sink {
                break;
            }
            for &arc in outgoing.of(vertex) {
                let arc = arc as usize;
                let Arc { to, residual, .. } = self.arcs[arc];
                let candidate = vertex_distance + self.reduced(arc, potential);
                if residual > 0 && candidate < distance[to as usize] {
                    distance[to as usize] = candidate;
                    queue.push(Reverse((candidate, to as usize)));
                }
            }
        }
        let sink_distance = distance[sink];
        let is_reachable = sink_distance != i32::MAX;
        for (potential, distance) in potential.iter_mut().zip(distance) {
            if is_reachable {
                *potential += distance.min(sink_distance);
            } else if distance == i32::MAX {
                *potential += BEYOND_CUT;
            }
        }
        is_reachable
    }

    fn is_tight(&self, arc: usize, potential: &[i32]) -> bool {
        self.arcs[arc].residual > 0 && self.reduced(arc, potential) == 0
    }

    /// Breadth-first distances from `source` over tight arcs; none if `sink` cannot be reached over them.
    fn levels(&self, outgoing: &Outgoing, potential: &[i32], source: usize, sink: usize) -> Option<Vec<u32>> {
        let mut level = vec![UNREACHED; self.vertices];
        let mut queue = VecDeque::from([source]);
        level[source] = 0;
        while let Some(vertex) = queue.pop_front() {
            for &arc in outgoing.of(vertex) {
                let arc = arc as usize;
                let to = self.arcs[arc].to as usize;
                if level[to] == UNREACHED && self.is_tight(arc, potential) {
                    level[to] = level[vertex] + 1;
                    queue.push_back(to);
                }
            }
            if level[sink] != UNREACHED {
                return Some(level);
            }
        }
        None
    }

    /// Pushes a blocking flow along the tight arcs that lead from each level to the next. Returns the amount pushed.
    fn push(
        &mut self,
        outgoing: &Outgoing,
        potential: &[i32],
        level: &[u32],
        source: usize,
        sink: usize,
    ) -> u64 {
        let mut next = vec![0usize; self.vertices];
        let mut path: Vec<usize> = Vec::new();
        let mut pushed = 0;
        loop {
            let vertex = path.last().map_or(source, |&arc| self.arcs[arc].to as usize);
            if vertex == sink {
                let amount = path.iter().map(|&arc| self.arcs[arc].residual).min().unwrap_or(0);
                for &arc in &path {
                    self.arcs[arc].residual -= amount;
                    self.arcs[arc ^ 1].residual += amount;
                }
                pushed += u64::from(amount);
                let full = path.iter().position(|&arc| self.arcs[arc].residual == 0).unwrap_or(0);
                path.truncate(full);
                continue;
            }
            let is_admissible = |arc: usize| {
                let to = self.arcs[arc].to as usize;
                level[to] == level[vertex] + 1 && self.is_tight(arc, potential)
            };
            let next_admissible =
                outgoing.of(vertex)[next[vertex]..].iter().position(|&arc| is_admissible(arc as usize));
            if let Some(skip) = next_admissible {
                next[vertex] += skip;
                path.push(outgoing.of(vertex)[next[vertex]] as usize);
            } else {
                // A dead end: step back and never try that arc again in this round.
                next[vertex] = outgoing.of(vertex).len();
                let Some(arc) = path.pop() else { return pushed };
                next[self.from[arc] as usize] += 1;
            }
        }
    }
}

/// The arcs leaving each vertex, in the order they were added.
struct Outgoing {
    start: Vec<u32>,
    arcs: Vec<u32>,
}

impl Outgoing {
    fn new(from: &[u32], vertices: usize) -> Self {
        let mut start = vec![0u32; vertices + 1];
        for &vertex in from {
            start[vertex as usize + 1] += 1;
        }
        for vertex in 0..vertices {
            start[vertex + 1] += start[vertex];
        }
        let mut fill = start.clone();
        let mut arcs = vec![0; from.len()];
        for (arc, &vertex) in (0..).zip(from) {
            arcs[fill[vertex as usize] as usize] = arc;
            fill[vertex as usize] += 1;
        }
        Self { start, arcs }
    }

    fn of(&self, vertex: usize) -> &[u32] {
        &self.arcs[self.start[vertex] as usize..self.start[vertex + 1] as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_minimum_cost_maximum_flow() {
        // The cheapest path, 0→1→2→3, blocks a second unit of flow, so the solver must undo its use of the arc 1→2.
        let mut network = Network::new(4);
        let arcs = [(0, 1, 1, 0), (0, 2, 1, 1), (1, 2, 1, 0), (1, 3, 1, 1), (2, 3, 1, 0)]
            .map(|(a, b, residual, cost)| (network.add(a, b, residual, cost), cost));
        assert_eq!(network.solve(0, 3).0, 2);
        assert_eq!(arcs.map(|(arc, _)| network.flow(arc)), [1, 1, 0, 1, 1]);
        assert_eq!(arcs.iter().map(|&(arc, cost)| network.flow(arc) * u32::from(cost)).sum::<u32>(), 2);
    }

    #[test]
    fn unreachable_sink_gives_zero_flow() {
        let mut network = Network::new(3);
        network.add(0, 1, 5, 0);
        assert_eq!(network.solve(0, 2), (0, vec![0, 0, BEYOND_CUT]));
    }
}
