# Sourced before each page of the manual runs in the sandbox. The functions are for the pages' `test:` markers.
# The sandbox is the machine "paris". Other machines are storage nodes on loopback with host names of their own,
# or have networks of their own (homes.sh).
set -Eeuo pipefail
BLOCK=/run/block
OUTPUT=/run/output
# By default a layout change waits a minute for a dead node, and a node that lost its metadata waits two before it refills.
SHORT_DELAYS='workers = { down_after = "5s", tombstone_settle = "3s" }'

on_exit() {
    local code=$?
    [ $code = 0 ] || tail -n 15 /var/log/*.log 2>/dev/null || true
    exit $code
}
trap on_exit EXIT

# Programs rather than functions, so that `sudo`, hooks and drills find them.
mkdir /run/bin
PATH=/run/bin:$PATH
program() {
    printf '#!/bin/bash\n%s\n' "$2" >"/run/bin/$1"
    chmod +x "/run/bin/$1"
}
program sudo '[ "$1" = -u ] && shift 2; exec env "$@"'
program systemctl "exec '$PYTHON' '$REPOSITORY/loadtest/acceptance/manual/systemctl.py' \"\$@\""
program aws "exec '$PYTHON' -m awscli \"\$@\""
program ssh "exec '$PYTHON' '$REPOSITORY/loadtest/acceptance/manual/ssh.py' \"\$@\""

# Repeats a command until it succeeds.
eventually() {
    local deadline=$((SECONDS + ${EVENTUALLY_SECONDS:-90}))
    until "$@" >/run/eventually 2>&1; do
        [ $SECONDS -lt $deadline ] || { cat /run/eventually; return 1; }
        sleep "${POLL_SECONDS:-0.3}"
    done
}

# Succeeds if the command fails. (`set -e` ignores `! COMMAND`.)
fails() {
    if "$@"; then return 1; fi
}

# The two rounds of an `effect:` marker. Each check runs in a shell of its own, in which every command of a list must succeed.
# Bash would ignore `set -e` there if these functions were called in a condition.
try_effect() {
    (set -e; eval "$1") >/run/effect 2>&1 &
    wait $! && EFFECT_CODE=0 || EFFECT_CODE=$?
}
lacks_effect() {
    try_effect "$1"
    [ $EFFECT_CODE != 0 ] || { echo 'The check passes without the step, so it proves nothing about it.'; return 1; }
}
has_effect() {
    local deadline=$((SECONDS + ${EVENTUALLY_SECONDS:-90}))
    try_effect "$1"
    while [ $EFFECT_CODE != 0 ]; do
        [ $SECONDS -lt $deadline ] || { cat /run/effect; return 1; }
        sleep "${POLL_SECONDS:-0.3}"
        try_effect "$1"
    done
}
record_output() { exec 8>&1 9>&2 > >(tee -a $OUTPUT) 2>&1; }
stop_recording() { exec >&8 2>&9 8>&- 9>&-; }

# matches PATTERN: searches standard input, in which line breaks and indentation count as one space.
matches() { tr -s ' \r\n' ' ' | grep -E -- "$1" >/dev/null; }
# printed PATTERN: in the output of the latest block that has an `effect:` marker.
printed() { matches "$1" <$OUTPUT; }

# json EXPRESSION: prints a Python expression over the JSON on standard input, `j`. Fails if the value is False.
json() {
    "$PYTHON" -Sc "import json, sys; j = json.load(sys.stdin); v = $1; print(v); sys.exit(v is False)"
}

# A machine as the Debian package leaves it. Stops and erases whatever ran before.
package() {
    local file
    for file in /run/*.pid; do
        [ ! -e "$file" ] || power_off "$(basename "$file" .pid)"
    done
    rm -rf /var/lib/machines /var/log/*.log
    unpack
}
unpack() {
    rm -rf /etc/hayloft/* /var/lib/hayloft*
    mkdir -p /etc/hayloft /var/lib/hayloft
    cp "$REPOSITORY"/deploy/package/{storage,gateway}.toml /etc/hayloft/
    (umask 077; for file in rpc_secret admin_token; do openssl rand -hex 32 >/etc/hayloft/$file; done)
}

# machine NAME: starts the storage node of another machine, which has the secret and dials paris.
machine() {
    local directory=/var/lib/machines/$1
    if [ ! -d "$directory" ]; then
        mkdir -p "$directory"
        local port=$((4000 + 2 * $(ls /var/lib/machines | wc -l)))
        cat >"$directory/storage.toml" <<TOML
metadata_dir = "$directory/meta"
data_dir = "$directory/data"
rpc_secret_file = "/etc/hayloft/rpc_secret"
rpc_bind_addr = "127.0.0.1:$port"
rpc_public_addr = "127.0.0.1:$port"
bootstrap_peers = ["127.0.0.1:3901"]
admin.api_bind_addr = "127.0.0.1:$((port + 1))"
$SHORT_DELAYS
TOML
    fi
    unshare --uts sh -c "hostname $1; exec hayloft-storage --config $directory/storage.toml" >>"/var/log/$1.log" 2>&1 &
    echo $! >"/run/$1.pid"
    disown
}

power_off() {
    local pid
    pid=$(cat "/run/$1.pid")
    rm "/run/$1.pid"
    kill -9 "$pid" 2>/dev/null || true
    eventually test ! -e "/proc/$pid"
}

admin() { hayloft --admin-token-file /etc/hayloft/admin_token --json "$@"; }
copies() { admin layout show | json "j['parameters']['replicationFactor'] == $1"; }
healthy() { eventually admin health --strict; }

# machines NAME...: starts them and waits until the gateway sees them.
machines() {
    local name
    for name; do machine "$name"; done
    for name; do eventually is_up "$name"; done
}
is_up() { admin status | json "any(node['isUp'] and '$1' in (node.get('hostname'), node['id']) for node in j['nodes'])"; }
is_down() {
    admin status | json "any(node.get('hostname') == '$1' and {'id': node['id'], 'state': 'down'} in j['health']['nodes'] for node in j['nodes'])"
}

# cluster [NAME]...: a working cluster of paris and these machines, with the bucket `photos` and the key `laptop` that owns it.
cluster() {
    package
    printf '[k2v_api]\napi_bind_addr = "127.0.0.1:3904"\n' >>/etc/hayloft/gateway.toml
    [ $# = 0 ] || sed -i 's/^bootstrap_peers.*/bootstrap_peers = ["127.0.0.1:4002"]/' /etc/hayloft/storage.toml
    printf 'rpc_bind_addr = "127.0.0.1:3901"\n%s\n' "$SHORT_DELAYS" >>/etc/hayloft/storage.toml
    # In the background, because a gateway waits ten seconds for a layout before it reports that it is ready.
    systemctl start hayloft-storage hayloft-gateway &
    local starting=$!
    machines "$@"
    hayloft layout init --nodes $(($# + 1)) --capacity 1T >/dev/null
    wait $starting
    photos
}
photos() {
    export AWS_ENDPOINT_URL=http://127.0.0.1:3900 AWS_DEFAULT_REGION=hayloft
    healthy
    hayloft key create laptop --allow-create-bucket >/dev/null
    use_key laptop
    hayloft bucket create photos >/dev/null
    hayloft bucket allow photos --read --write --owner --key laptop >/dev/null
}

use_key() {
    local key
    key=$(admin key info "$1" --show-secret | json "j['accessKeyId'] + ' ' + j['secretAccessKey']")
    export AWS_ACCESS_KEY_ID=${key% *} AWS_SECRET_ACCESS_KEY=${key#* }
}

# s3 BUCKET/KEY [CURL OPTION]...: a signed request, at a hundredth of the AWS CLI's CPU time.
s3() {
    curl -fsS --aws-sigv4 aws:amz:hayloft:s3 --user "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" \
        -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "$AWS_ENDPOINT_URL/$1" "${@:2}"
}

# An object that is too large to be stored inside its metadata, and the check that it still has its content.
head -c 300000 /dev/urandom >/run/sample
put() { s3 "$1" -T /run/sample; }
intact() { s3 "$1" | cmp - /run/sample; }

recovered() {
    healthy
    eventually hayloft verify
    intact photos/cat.jpg
}

# A self-signed certificate for s3.example.org in the directory where certbot would put it.
certificate() {
    local directory=/etc/letsencrypt/live/s3.example.org
    mkdir -p $directory
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=s3.example.org \
        -addext subjectAltName=DNS:s3.example.org -keyout $directory/privkey.pem -out $directory/fullchain.pem 2>/dev/null
    export RENEWED_LINEAGE=$directory CURL_CA_BUNDLE=$directory/fullchain.pem
}

# A cluster without the bucket `photos`, and the store https://old.example.org that has it. That store is a second gateway of
# the same cluster, with a key to which the bucket `old-photos` is known as `photos`.
old_store() {
    # The sandbox's only trusted certificate, in place before the first gateway starts.
    mount -t tmpfs certificates /etc/ssl/certs
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=old.example.org \
        -addext subjectAltName=DNS:old.example.org -addext basicConstraints=CA:FALSE \
        -keyout /run/old.key -out /etc/ssl/certs/ca-certificates.crt 2>/dev/null
    echo '127.0.0.1 old.example.org' >>/etc/hosts
    cluster
    put photos/cat.jpg
    hayloft bucket alias photos old-photos
    hayloft bucket unalias photos
    hayloft key create old >/dev/null
    hayloft bucket allow old-photos --read --write --owner --key old
    hayloft bucket alias old-photos photos --local old
    read -r OLD_KEY_ID OLD_SECRET < <(use_key old; echo "$AWS_ACCESS_KEY_ID $AWS_SECRET_ACCESS_KEY")
    cat >/run/old.toml <<TOML
storage_peers = ["127.0.0.1:3901"]
rpc_secret_file = "/etc/hayloft/rpc_secret"
s3_api = { api_bind_addr = "127.0.0.1:443", tls_cert = "/etc/ssl/certs/ca-certificates.crt", tls_key = "/run/old.key" }
admin.api_bind_addr = "127.0.0.1:3913"
TOML
    hayloft-gateway --config /run/old.toml >/var/log/old.log 2>&1 &
    disown
    eventually curl -fsS http://127.0.0.1:3913/health
}
is_filled() { admin bucket origin status "$1" | json "j['filled']"; }

# A TLS handshake with the signature algorithms that browsers offer. Ed25519 is not among them.
browser_connects() {
    openssl s_client -connect "$1" -sigalgs ecdsa_secp256r1_sha256:ecdsa_secp384r1_sha384:rsa_pss_rsae_sha256 </dev/null >/dev/null
}

# prepend FILE: puts the page's latest configuration block before the file's content, where keys belong to no section.
prepend() {
    cat "$BLOCK" "$1" >/run/merged
    cat /run/merged >"$1"
}

# start_nginx, start_caddy: run the proxy with the page's configuration block.
start_nginx() {
    mkdir -p /var/lib/nginx
    printf 'user root; master_process off; pid /run/nginx.id; events {} http { access_log off; include %s; }' "$BLOCK" >/run/nginx.conf
    nginx -e /var/log/nginx.log -c /run/nginx.conf
}
start_caddy() {
    # In place of the certificate that Caddy would request.
    sed "1a tls $RENEWED_LINEAGE/fullchain.pem $RENEWED_LINEAGE/privkey.pem" "$BLOCK" >/run/Caddyfile
    caddy run --config /run/Caddyfile --adapter caddyfile >/var/log/caddy.log 2>&1 &
}

# A body, a key and a header that proxies reject or alter by default.
upload_through_proxy() {
    sed -i '1i trusted_proxies = ["127.0.0.1"]' /etc/hayloft/gateway.toml
    systemctl restart hayloft-gateway
    export AWS_ENDPOINT_URL=https://s3.example.org AWS_CA_BUNDLE=$CURL_CA_BUNDLE
    eventually put photos/first
    head -c 5000000 /dev/urandom >large
    aws s3api put-object --bucket photos --key 'a//b c+d/../e' --body large --metadata my_key=value
    curl -fsS --path-as-is -H 'X-Forwarded-Host: other' "$(aws s3 presign 's3://photos/a//b c+d/../e')" | cmp - large
}

# A webhook at http://127.0.0.1:8080/ that appends the body of each request to /run/webhook.
webhook() {
    "$PYTHON" -S "$REPOSITORY/loadtest/acceptance/manual/webhook.py" 8080 /run/webhook >/var/log/webhook.log 2>&1 &
    disown
    eventually curl -fsS -d '' http://127.0.0.1:8080/
}
