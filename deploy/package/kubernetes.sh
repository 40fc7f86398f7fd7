#!/usr/bin/env bash
# Runs a command beside a real Kubernetes with one node, which has the image of an archive and six empty volumes.
#
#   deploy/package/kubernetes.sh IMAGE.tar COMMAND [ARGUMENT]...
#
# Everything runs in namespaces without a route to the outside, and ends with the command. Memory limits are not enforced.
# It needs root, podman, a C compiler, and the programs that `test.sh kubernetes` installs.
set -euo pipefail
PATH=$PATH:/usr/sbin
NODE=10.88.0.1

if [ $$ != 1 ]; then
    work=$(mktemp -d)
    trap 'jobs -pr | xargs -r kill -KILL; rm -rf "$work"' EXIT
    # Nothing can be pulled, so this is the image that holds a pod's namespaces.
    cc -static -x c -o "$work/pause" - <<<$'#include <signal.h>\n#include <unistd.h>\nint main(void) { signal(SIGTERM, _exit); for (;;) pause(); }'
    tar --create --directory "$work" pause | podman import --quiet --change 'ENTRYPOINT ["/pause"]' - localhost/pause:test >/dev/null
    podman save --quiet --output "$work/pause.tar" localhost/pause:test
    podman rmi localhost/pause:test >/dev/null
    # shellcheck disable=SC2016
    PAUSE_IMAGE=$work/pause.tar unshare --user sh -c 'until [ "$(id -u)" = 0 ]; do sleep 0.05; done; exec "$@"' - \
        unshare --mount --net --uts --ipc --pid --mount-proc --kill-child "$0" "$@" <&0 &
    until [ "$(readlink /proc/$!/ns/user)" != "$(readlink /proc/$$/ns/user)" ]; do sleep 0.05; done
    for map in gid_map uid_map; do echo '0 0 65536' >/proc/$!/$map; done
    wait $!
    exit
fi

for directory in /run /var/lib /var/log /etc/cni; do mount -t tmpfs -o mode=755,size=1T kubernetes $directory; done
mount --make-rshared /var/lib
# The machine's cgroups and kernel settings must stay as they are.
for directory in $(findmnt --list --noheadings --output TARGET --submounts /sys/fs/cgroup) /proc/sys/{vm,kernel}; do
    mount --rbind "$directory" "$directory"
    mount -o remount,bind,ro "$directory"
done
hostname node
ip link set lo up
ip link add cni0 up type bridge
ip address add $NODE/16 dev cni0
ip route add default via 10.88.255.254
echo 1 >/proc/sys/net/ipv4/ip_forward

state=/var/lib/kubernetes
mkdir -p $state /etc/cni/net.d
export KUBECONFIG=$state/kubeconfig
token=$(openssl rand -hex 16)
echo "$token,admin,admin,system:masters" >$state/tokens
openssl genrsa -out $state/accounts.key 2048
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=kubernetes-ca -keyout $state/ca.key -out $state/ca.crt 2>/dev/null
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=kubernetes -CA $state/ca.crt -CAkey $state/ca.key -keyout $state/api.key -out $state/api.crt \
    -addext basicConstraints=CA:false -addext "subjectAltName=IP:$NODE,IP:10.96.0.1,DNS:kubernetes.default.svc.cluster.local" 2>/dev/null

install -m 600 /dev/stdin $KUBECONFIG <<END
apiVersion: v1
kind: Config
current-context: test
clusters: [{ name: test, cluster: { server: "https://$NODE:6443", certificate-authority: $state/ca.crt } }]
users: [{ name: admin, user: { token: "$token" } }]
contexts: [{ name: test, context: { cluster: test, user: admin } }]
END
cat >/etc/cni/net.d/10-bridge.conflist <<END
{ "cniVersion": "0.4.0", "name": "pods", "plugins": [{ "type": "bridge", "bridge": "cni0", "isGateway": true, "hairpinMode": true,
  "ipam": { "type": "host-local", "subnet": "10.88.0.0/16", "rangeEnd": "10.88.254.254", "routes": [{ "dst": "0.0.0.0/0" }] } }] }
END
cat >$state/containerd.toml <<END
version = 2
[plugins."io.containerd.internal.v1.opt"]
path = "$state/opt"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:test"
disable_cgroup = true
disable_apparmor = true
disable_hugetlb_controller = true
restrict_oom_score_adj = true
containerd.snapshotter = "native"
cni.bin_dir = "/usr/lib/cni"
END
cat >$state/kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
featureGates: { KubeletInUserNamespace: true }
authentication: { anonymous: { enabled: true }, webhook: { enabled: false } }
authorization: { mode: AlwaysAllow }
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
clusterDNS: [$NODE]
clusterDomain: cluster.local
resolvConf: ""
cgroupsPerQOS: false
enforceNodeAllocatable: []
failSwapOn: false
localStorageCapacityIsolation: false
oomScoreAdj: 0
imageGCHighThresholdPercent: 100
evictionHard: { memory.available: 1Mi }
END
cat >$state/Corefile <<END
. {
    bind $NODE
    kubernetes cluster.local {
        kubeconfig $KUBECONFIG test
    }
}
END

start() { "$@" >"/var/log/$1.log" 2>&1 & }
eventually() {
    for _ in $(seq 240); do
        "$@" >/dev/null 2>&1 && return
        sleep 0.5
    done
    tail -n 8 /var/log/*.log
    "$@"
}

start etcd --data-dir $state/etcd
start containerd --config $state/containerd.toml
start kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address $NODE --service-cluster-ip-range 10.96.0.0/16 \
    --tls-cert-file $state/api.crt --tls-private-key-file $state/api.key --token-auth-file $state/tokens --authorization-mode RBAC \
    --service-account-key-file $state/accounts.key --service-account-signing-key-file $state/accounts.key \
    --service-account-issuer https://kubernetes.default.svc.cluster.local --kubelet-preferred-address-types InternalIP
for image in "$PAUSE_IMAGE" "$1"; do eventually ctr --namespace k8s.io images import --snapshotter native "$image"; done
eventually kubectl get --raw /readyz
start kube-controller-manager --kubeconfig $KUBECONFIG --leader-elect=false --root-ca-file $state/ca.crt --service-account-private-key-file $state/accounts.key
start kube-scheduler --kubeconfig $KUBECONFIG --leader-elect=false
start kubelet --kubeconfig $KUBECONFIG --config $state/kubelet.yaml --node-ip $NODE
start kube-proxy --kubeconfig $KUBECONFIG --proxy-mode iptables --masquerade-all --conntrack-max-per-core 0 \
    --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0
start coredns -conf $state/Corefile
eventually kubectl wait --timeout 1s --for condition=Ready node/node
eventually kubectl get serviceaccount default

for number in $(seq 6); do
    mkdir "$state/volume$number"
    kubectl apply --filename - >/dev/null <<END
apiVersion: v1
kind: PersistentVolume
metadata: { name: volume$number }
spec:
  capacity: { storage: 100Gi }
  accessModes: [ReadWriteOnce]
  local: { path: $state/volume$number }
  nodeAffinity: { required: { nodeSelectorTerms: [{ matchExpressions: [{ key: kubernetes.io/hostname, operator: Exists }] }] } }
END
done
"${@:2}"
