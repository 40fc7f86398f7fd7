//! How this process was installed, so that advice names the commands, settings and pages that work there.

use crate::config::variables::SUPERVISED;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Installation {
    /// Configuration files and systemd units.
    #[default]
    Package,
    /// Variables and a container engine. `hayloft server` counts as this wherever it runs.
    Container,
    Kubernetes,
}

impl Installation {
    /// That of a daemon.
    pub fn of_daemon() -> Self {
        Self::of(std::env::var_os(SUPERVISED).is_some() || std::process::id() == 1)
    }

    /// `is_container` says whether this process belongs to a container's `hayloft server`, or is its main process.
    pub fn of(is_container: bool) -> Self {
        match (is_container, std::env::var_os("KUBERNETES_SERVICE_HOST")) {
            (false, _) => Self::Package,
            (true, None) => Self::Container,
            (true, Some(_)) => Self::Kubernetes,
        }
    }

    /// What an operator types before `hayloft`. A container does not know its name, so this assumes the guide's.
    pub fn command_prefix(self) -> String {
        match self {
            Self::Package => String::new(),
            Self::Container => "docker exec -it hayloft ".to_owned(),
            Self::Kubernetes => format!("kubectl exec -it {} -- ", crate::process::host_name()),
        }
    }

    /// The setting of the address at which other members reach a node.
    pub fn address_setting(self) -> &'static str {
        if self == Self::Package { "rpc_public_addr" } else { "HAYLOFT_PUBLIC_ADDRESS" }
    }

    /// The step after forwarding a port to a node.
    pub fn announce_port(self) -> &'static str {
        if self == Self::Package {
            "set its rpc_public_addr (in a container: HAYLOFT_PUBLIC_ADDRESS, and -p 3901:3901)"
        } else {
            "recreate its container with -p 3901:3901 and HAYLOFT_PUBLIC_ADDRESS"
        }
    }
}

/// The image that a new machine runs. The release workflow sets the published name. Otherwise it is the one that the guide builds.
pub fn image() -> &'static str {
    option_env!("HAYLOFT_PUBLISHED_IMAGE").unwrap_or("hayloft")
}
