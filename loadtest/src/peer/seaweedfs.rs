//! Starts SeaweedFS with its documented defaults. One process runs all services, and extra volume servers hold further copies of the data. Metadata
//! is not replicated.

use super::daemon::{Daemon, wait_until_usable, write_private};
use super::{BUCKET, Running, create_bucket, free_ports, new_client_settings};
use anyhow::{Context as _, Result};
use hayloft_common::env::Env;
use std::path::Path;
use tokio::process::Command;

/// The `-s3.config` file, with one identity that has all permissions.
fn identities(access_key: &str, secret_key: &str) -> String {
    let credentials = serde_json::json!({ "accessKey": access_key, "secretKey": secret_key });
    let identity = serde_json::json!({ "name": BUCKET, "credentials": [credentials], "actions": ["Admin"] });
    serde_json::json!({ "identities": [identity] }).to_string()
}

/// The arguments of process `number`. The first runs all services, and the others are volume servers.
/// `ports` holds an HTTP port and a gRPC port for each service, in this order: master, filer, S3, volume servers.
fn arguments(number: usize, ports: &[u16]) -> String {
    let (master, filer, s3) = (&ports[..2], &ports[2..4], &ports[4..6]);
    let volume = &ports[6 + 2 * number..][..2];
    if number > 0 {
        return format!(
            "volume -ip=127.0.0.1 -max=0 -port={} -port.grpc={} -master=127.0.0.1:{}.{}",
            volume[0], volume[1], master[0], master[1]
        );
    }
    // The last digit of the replication setting counts extra copies in the same rack. The default volume size of 30 GB is too large for the disks of
    // test machines.
    let extra_copies = (ports.len() - 6) / 2 - 1;
    format!(
        "server -ip=127.0.0.1 -volume.max=0 -volume.port={} -volume.port.grpc={} \
         -master.port={} -master.port.grpc={} -master.defaultReplication=00{extra_copies} -master.volumeSizeLimitMB=1024 -master.telemetry=false \
         -filer.port={} -filer.port.grpc={} \
         -s3 -s3.port={} -s3.port.grpc={}",
        volume[0], volume[1], master[0], master[1], filer[0], filer[1], s3[0], s3[1]
    )
}

/// The flags that disable this release's extra services, which would listen on ports of their own.
async fn disable_extra_services(program: &Path) -> Result<Vec<String>> {
    let help = Command::new(program).args(["help", "server"]).output().await;
    let help = help.with_context(|| format!("cannot start {}", program.display()))?;
    let help_text = String::from_utf8_lossy(&[help.stdout, help.stderr].concat()).into_owned();
    let others = ["iceberg", "lance"].map(|service| format!("-s3.port.{service}"));
    Ok(others.into_iter().filter(|flag| help_text.contains(flag)).map(|flag| format!("{flag}=0")).collect())
}

/// Starts a cluster in `dir` with replication factor `copies`, and waits until a client can use it.
pub(crate) async fn start(env: &Env, program: &Path, dir: &Path, copies: usize) -> Result<Running> {
    let ports = free_ports(6 + 2 * copies)?;
    let settings = new_client_settings(env, [format!("127.0.0.1:{}", ports[4])], "us-east-1");
    let keys = dir.join("s3.json");
    write_private(&keys, &identities(&settings.access_key, &settings.secret_key))?;
    let mut daemons = Vec::new();
    for number in 0..copies {
        let home = dir.join(format!("volume{number}"));
        std::fs::create_dir_all(&home).with_context(|| format!("cannot create {}", home.display()))?;
        let mut arguments: Vec<_> = arguments(number, &ports).split(' ').map(str::to_owned).collect();
        arguments.push(format!("-dir={}", home.display()));
        if number == 0 {
            arguments.push(format!("-s3.config={}", keys.display()));
            arguments.extend(disable_extra_services(program).await?);
        }
        daemons.push(Daemon::new("seaweedfs", program, arguments, home.join("log")));
    }
    daemons.iter_mut().try_for_each(Daemon::start)?;
    create_bucket(env, &mut daemons, &settings).await?;
    wait_until_usable(env, &mut daemons, &settings).await?;
    Ok(Running { daemons, settings })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn services_have_distinct_ports_and_telemetry_is_off() {
        let ports: Vec<u16> = (40_001..=40_012).collect();
        let words = (0..3).map(|number| arguments(number, &ports)).collect::<Vec<_>>().join(" ");
        for port in &ports {
            assert!(
                words.contains(&format!("={port}")) || words.contains(&format!(".{port}")),
                "{port}: {words}"
            );
        }
        assert!(words.contains("-master.defaultReplication=002 "), "{words}");
        assert!(words.contains("-master.telemetry=false "), "{words}");
        assert!(words.contains("-master=127.0.0.1:40001.40002"), "{words}");
        assert!(arguments(0, &ports[..8]).contains("-master.defaultReplication=000 "));
    }

    #[test]
    fn the_key_has_admin_rights() {
        let text = identities("id", "secret");
        let file: serde_json::Value = serde_json::from_str(&text).unwrap();
        let identity = &file["identities"][0];
        assert_eq!(identity["credentials"][0]["accessKey"], "id");
        assert_eq!(identity["credentials"][0]["secretKey"], "secret");
        assert_eq!(identity["actions"][0], "Admin");
    }
}
