# A cluster with a shared secret, and so without encryption. New ones should use hayloft.nomad.hcl.
# A storage node on each of three machines, which have a host volume `hayloft`, and a gateway beside each. The variable
# `nomad/jobs/hayloft` holds rpc_secret and admin_token (64 hexadecimal digits each). Then, once:
#   hayloft layout init --nodes 3 --capacity 100G
# The image runs as user 10001, so the volume's directory must belong to it on each machine: chown 10001:10001 DIRECTORY
variable "image" {
  type    = string
  default = "hayloft:0.6.0"
}

# host:port of the storage nodes.
variable "nodes" {
  type = list(string)
}

job "hayloft" {
  type = "service"

  group "site" {
    count = length(var.nodes)

    constraint {
      distinct_hosts = true
    }

    network {
      mode = "host"
      port "rpc" { static = 3901 }
      port "s3" { static = 3900 }
      port "gateway_admin" { static = 3903 }
      port "storage_admin" { static = 3905 }
    }

    volume "data" {
      type   = "host"
      source = "hayloft"
    }

    task "storage" {
      driver       = "docker"
      kill_timeout = "30s" # Nomad's default maximum

      config {
        image        = var.image
        network_mode = "host"
        command      = "hayloft"
        args         = ["storage"]
      }

      # Nomad kills a task that exceeds its memory, 300 MB by default. Raise this together with meta_cache_size.
      resources {
        cpu    = 500
        memory = 512
      }

      volume_mount {
        volume      = "data"
        destination = "/var/lib/hayloft"
      }

      env {
        HAYLOFT_METADATA_DIR    = "/var/lib/hayloft/meta"
        HAYLOFT_DATA_DIR        = "/var/lib/hayloft/data"
        HAYLOFT_RPC_PUBLIC_ADDR = "${attr.unique.network.ip-address}:3901"
        HAYLOFT_BOOTSTRAP_PEERS = join(",", var.nodes)
        # Health is asked for from outside; the port tells nothing else.
        HAYLOFT_ADMIN_API_BIND_ADDR = "[::]:3905"
      }

      template {
        destination = "secrets/env"
        env         = true
        data        = "HAYLOFT_RPC_SECRET={{ with nomadVar \"nomad/jobs/hayloft\" }}{{ .rpc_secret }}{{ end }}"
      }

      service {
        provider = "nomad"
        name     = "hayloft-storage"
        port     = "storage_admin"

        check {
          type     = "http"
          path     = "/health"
          interval = "30s"
          timeout  = "5s"
        }
      }
    }

    task "gateway" {
      driver       = "docker"
      kill_timeout = "30s" # Nomad's default maximum

      config {
        image        = var.image
        network_mode = "host"
        command      = "hayloft"
        args         = ["gateway"]
      }

      # Covers the default block buffers (128 MiB) and the 10,000 K2V polls that may wait (300 MB).
      resources {
        cpu    = 500
        memory = 1024
      }

      env {
        HAYLOFT_STORAGE_PEERS       = join(",", var.nodes)
        HAYLOFT_ADMIN_API_BIND_ADDR = "[::]:3903"
        HAYLOFT_SHUTDOWN_GRACE      = "20s"
      }

      template {
        destination = "secrets/env"
        env         = true
        data        = <<-EOF
          {{ with nomadVar "nomad/jobs/hayloft" }}
          HAYLOFT_RPC_SECRET={{ .rpc_secret }}
          HAYLOFT_ADMIN_TOKEN={{ .admin_token }}
          {{ end }}
        EOF
      }

      service {
        provider = "nomad"
        name     = "hayloft"
        port     = "s3"

        # Not /health: it describes the cluster, so one partition without a quorum would fail every gateway.
        check {
          type     = "tcp"
          interval = "30s"
          timeout  = "5s"
        }
      }
    }
  }
}
