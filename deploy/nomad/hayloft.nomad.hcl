# An encrypted cluster: `hayloft server` on each of three machines, which have an empty host volume `hayloft` that user 10001 can write.
# The variable `nomad/jobs/hayloft` holds admin_token (64 hexadecimal digits). Members send it to each other in plain HTTP while they join, so
# run them on a private network. Afterwards, save the recovery key of the first member: see deploy/docs/containers.md.
# A job that was started with a shared secret continues with shared-secret.nomad.hcl.
variable "image" {
  type    = string
  default = "hayloft:0.6.0"
}

# The IP addresses of the machines, as Nomad knows them. The first creates the cluster.
variable "members" {
  type = list(string)
}

job "hayloft" {
  type = "service"

  group "site" {
    count = length(var.members)

    constraint {
      distinct_hosts = true
    }

    constraint {
      attribute = "${attr.unique.network.ip-address}"
      operator  = "set_contains_any"
      value     = join(",", var.members)
    }

    network {
      mode = "host"
      port "rpc" { static = 3901 }
      port "s3" { static = 3900 }
      port "admin" { static = 3903 }
    }

    volume "data" {
      type   = "host"
      source = "hayloft"
    }

    task "server" {
      driver       = "docker"
      kill_timeout = "30s" # Nomad's default maximum

      config {
        image           = var.image
        network_mode    = "host"
        readonly_rootfs = true
        args            = ["server", "/data"]
      }

      # Nomad kills a task that exceeds its memory. This covers the node's cache, the gateway's block buffers and 10,000 K2V polls.
      resources {
        cpu    = 1000
        memory = 1536
      }

      volume_mount {
        volume      = "data"
        destination = "/data"
      }

      env {
        HAYLOFT_PUBLIC_ADDRESS      = "${attr.unique.network.ip-address}"
        HAYLOFT_MEMBERS             = join(",", var.members)
        HAYLOFT_ADMIN_API_BIND_ADDR = "[::]:3903"
        HAYLOFT_SHUTDOWN_GRACE      = "20s"
      }

      template {
        destination = "secrets/env"
        env         = true
        data        = "HAYLOFT_ADMIN_TOKEN={{ with nomadVar \"nomad/jobs/hayloft\" }}{{ .admin_token }}{{ end }}"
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
