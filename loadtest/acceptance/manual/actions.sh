# Sourced after containers.sh: what people, clients and accidents do to the guide's machines. checks.sh observes the results.

# step MACHINE SECTION NUMBER [SED SCRIPT]: types the commands of a numbered step at that machine, whichever one the guide names.
step() {
    local commands=${STEPS[$2:$3]}
    echo "== ${SECONDS}s on $1: $2, step $3"
    if [ $# = 4 ]; then
        commands=$(sed -E "$4" <<<"$commands")
        [ "$commands" != "$(cat <<<"${STEPS[$2:$3]}")" ] || { echo "'$4' changes nothing in that step"; exit 1; }
    fi
    typed "$1" "$commands"
}

# mistake TEXT: names the case that follows.
mistake() { echo "== ${SECONDS}s MISTAKE: $1"; }

# --- Files and clients

sample_files() {
    mkdir -p ~/pictures/holidays ~/documents
    head -c 3000000 /dev/urandom >~/pictures/holidays/beach.jpg
    # Between random bytes, because compression would hide the text too.
    { head -c 100000 /dev/urandom; echo 'a private note'; head -c 100000 /dev/urandom; } >~/pictures/diary
    cp /run/sample ~/documents/notes
}
# upload_random KEY MEGABYTES: into the bucket `photos`.
upload_random() { head -c "$2"000000 /dev/urandom >/run/random && answers 200 paris laptop "photos/$1" -T /run/random; }

# note_key NAME [ID SECRET]: keeps an access key for `request`. By default, it is the one that the latest step has printed.
note_key() {
    local id=${2-$(sed -n 's/^Key id: *//p' $OUTPUT)} secret=${3-$(sed -n 's/^Secret: *//p' $OUTPUT)}
    [ -n "$id" ] && [ -n "$secret" ] && echo "$id:$secret" | tr -d '\r' >"$NOTES/key.$1"
}
note_laptop_key() { note_key laptop laptop "$(sed -n s/^HAYLOFT_SECRET_KEY=//p ~/hayloft.env)"; }
# with_key NAME COMMAND...: for clients that take the key from the environment.
with_key() { AWS_ACCESS_KEY_ID=$(cut -d: -f1 "$NOTES/key.$1") AWS_SECRET_ACCESS_KEY=$(cut -d: -f2 "$NOTES/key.$1") "${@:2}"; }

# request MACHINE KEY PATH [CURL OPTION]...: a signed request to that machine's gateway. Prints the status, and leaves the body in $BODY.
BODY=/run/body
request() {
    rm -f $BODY
    on "$1" curl -sS --max-time 30 -o $BODY -w '%{http_code}' --aws-sigv4 "aws:amz:${REGION:-hayloft}:s3" --user "$(<"$NOTES/key.$2")" \
        -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "http://127.0.0.1:${PORT:-3900}/$3" "${@:4}"
}

# A client of paris that writes and reads without retries, until `client_saw_no_error`.
start_client() {
    rm -f /run/client.*
    (
        BODY=/run/client.body
        until [ -e /run/client.stop ]; do
            if works paris; then echo >>/run/client.successes; else echo "at ${SECONDS}s: $(cat $BODY)" >>/run/client.errors; fi
            sleep 1
        done
        touch /run/client.stopped
    ) >/var/log/client.log 2>&1 &
    disown
}

# console_session JSON: signs in at the console, and prints the session. Its cookie is kept for `console`.
console() { curl -fsS -b /run/cookies -c /run/cookies -H 'x-hayloft-console: 1' "http://127.0.0.1:3909/$1" "${@:2}"; }
sign_in() { rm -f /run/cookies && console session --json "$1" >/dev/null; }

alert_receiver() {
    export ALERT_URL=http://app.example.org:8080/hayloft
    on app "$PYTHON" -S "$REPOSITORY/loadtest/acceptance/manual/webhook.py" 8080 /run/webhook app.example.org >/var/log/webhook.log 2>&1 &
    disown
    eventually curl -fsS -d '' $ALERT_URL
}

# ransomware KEY: damages the repository in `backups`, and leaves a note. $WHEN is a time before that.
ransomware() {
    WHEN=$(date -u +%FT%T.%3NZ)
    export WHEN
    sleep 1
    answers 200 paris "$1" backups/config -T /run/sample && answers 200 paris "$1" backups/ransom-note -T /run/sample
}

# An alert target, and the replication of `photos` to a store on `app`. Lifecycle rules belong to the protected bucket.
start_background_work() {
    alert_receiver
    step paris get-alerts 1
    note_key offsite offsite "$(openssl rand -hex 16)"
    on app docker load -i ~/hayloft.tar
    on app docker run -d --name hayloft -v hayloft:/data -p 3900:3900 -e HAYLOFT_BUCKETS=replica -e HAYLOFT_ACCESS_KEY=offsite \
        -e HAYLOFT_SECRET_KEY="$(cut -d: -f2 "$NOTES/key.offsite")" hayloft
    ready app
    docker exec -e HAYLOFT_OTHER_SECRET="$(cut -d: -f2 "$NOTES/key.offsite")" hayloft \
        hayloft target add offsite --url http://app.example.org:3900 --key offsite --bucket photos
    hayloft bucket replicate photos --to offsite/replica
    upload_random for-the-replica 1
    eventually is_replicated
}
# A new object for the replica, and an outage of nantes that lasts long enough for an alert.
cause_background_work() {
    # Until the lost node has left the layout, a second outage would cost the quorum.
    hayloft layout wait
    upload_random for-the-replica 1
    power_cut nantes
    : >/run/webhook
    sleep 50
}

add_gateway_on_lyon() {
    open_port lyon
    step paris keep-s3-running-without-your-home 2
    step lyon keep-s3-running-without-your-home 3
    eventually works lyon
    healthy
}

# The last steps after a theft.
replace_credentials() {
    step paris my-machine-was-stolen 5
    note_laptop_key
    eventually serves paris
    step paris my-machine-was-stolen 6 >$OUTPUT
    note_key gallery
    printed_token >"$NOTES/admin-token"
    step paris my-machine-was-stolen 7
}

# accept_warning PATTERN: waits for that warning, and accepts it. It returns under a new ID while further nodes report the incident.
accept_warning() { eventually warning_id "$1" && eventually stays_accepted "$1"; }
stays_accepted() {
    local id
    id=$(warning_id "$1") && hayloft accept "$id" && sleep 10 && fails warning_id "$1"
}

# The password manager.
put_key_away() { printf %s "$(<~/recovery.key)" | install -m 600 /dev/stdin "$NOTES/recovery-key" && rm ~/recovery.key; }
fetch_key() { install -m 600 "$NOTES/recovery-key" ~/recovery.key; }

# --- Machines and disks

volume() { on "$1" docker volume inspect --format '{{.Mountpoint}}' hayloft; }
# data_dir MACHINE: on its first data disk, or else in its volume.
data_dir() {
    if on "$1" test -e /mnt/disk1/hayloft/hayloft-disk; then echo /mnt/disk1/hayloft; else echo "$(volume "$1")/var/lib/hayloft/data"; fi
}

power_cut() {
    local name
    for name; do on "$name" docker stop --time=0 hayloft; done
}
# reboot MACHINE...: a power cut, after which the engine starts only a container that has a restart policy.
reboot() {
    local name
    power_cut "$@"
    for name; do
        [ "$(on "$name" docker inspect --format '{{.HostConfig.RestartPolicy.Name}}' hayloft)" != unless-stopped ] || on "$name" docker start hayloft
    done
}
# start_once_awaited MACHINE: it starts only when a step has begun to wait for the cluster's health.
start_once_awaited() {
    (until pgrep -f 'health --strict --quiet'; do sleep 0.1; done; on "$1" docker start hayloft) >/dev/null &
    disown
}
# without MACHINE CHECK...: the check passes while that machine is off.
without() {
    power_cut "$1" && eventually "${@:2}" && on "$1" docker start hayloft && ready paris && healthy
}

# destroy MACHINE...: they lose their container and its volume, but not their data disks.
destroy() {
    local name
    for name; do
        on "$name" docker rm --force --time=0 hayloft
        on "$name" docker volume rm hayloft
    done
}
# lose MACHINE...: as `destroy`, but keeps a copy of the volume and the data disk for `turns_up`.
lose() {
    local name
    for name; do
        power_cut "$name"
        rm -rf "/run/lost/$name"
        mkdir -p "/run/lost/$name"
        on "$name" cp -a "$(volume "$name")" "/run/lost/$name/volume"
        on "$name" sh -ec "[ ! -e /mnt/disk1/hayloft ] || cp -a /mnt/disk1/hayloft /run/lost/$name/disk"
        destroy "$name"
    done
}
# turns_up LOST MACHINE [OPTION OF docker run]...: the lost machine is switched on again, in the home of that spare machine.
turns_up() {
    local disk=() data=()
    [ ! -e "/run/lost/$1/disk" ] || { disk=(-v "/run/lost/$1/disk:/disk1"); data=(--data /disk1); }
    on "$2" docker load -i ~/hayloft.tar
    on "$2" docker run -d --name hayloft -p 3900:3900 -p 127.0.0.1:3909:3909 -v "/run/lost/$1/volume:/data" "${disk[@]}" "${@:3}" \
        hayloft server /data --console-address :3909 "${data[@]}"
}
switch_off() {
    local name
    for name; do on "$name" docker rm --force --time=0 hayloft; done
}

# new_disk MACHINE...: erases the first data disk, and mounts an empty one over it.
new_disk() {
    local name
    for name; do on "$name" sh -ec 'rm -rf /mnt/disk1/hayloft/*; mount -t tmpfs -o size=2T disk /mnt/disk1'; done
}
# A cluster of its own, with the pictures on its only disk.
start_nas_on_one_disk() {
    sed -i.kept /PUBLIC_ADDRESS/d ~/hayloft.env
    on nas docker load -i hayloft.tar
    on nas install -d -o 10001 /mnt/disk1/hayloft
    step nas start-the-server 3 's,3909 hayloft$,3909 -v /mnt/disk1/hayloft:/disk1 hayloft server /data --data /disk1,'
    ready nas
    on nas rclone copy ~/pictures hayloft:photos
}
erase_nas() {
    mv ~/hayloft.env.kept ~/hayloft.env
    on nas docker rm --force hayloft
    on nas docker volume rm hayloft
    on nas rm -r /mnt/disk1/hayloft /mnt/disk2/hayloft
}
carry_disk() { on "$1" tar -C /mnt/disk1 -c hayloft | tar -C /mnt/disk1 -x; }
# damage_disk MACHINE: overwrites some bytes in the middle of its largest file of blocks.
damage_disk() {
    local size file
    read -r size file < <(on "$1" find "$(data_dir "$1")/segments" -type f -printf '%b %p\n' | sort -n | tail -n 1)
    on "$1" dd if=/dev/urandom of="$file" bs=512 seek=$((size / 4)) count=1 conv=notrunc status=none
}

# Pebble, on `app`, takes the place of Let's Encrypt in the settings of paris.
start_certificate_authority() {
    local files="\"certificate\": \"/run/ca/https.pem\", \"privateKey\": \"/run/ca/https.key\""
    mkdir /run/ca
    openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=ca -addext subjectAltName=DNS:app.example.org -out /run/ca/https.pem -keyout /run/ca/https.key 2>/dev/null
    echo "{\"pebble\": {\"listenAddress\": \":14000\", \"managementListenAddress\": \":15000\", \"tlsPort\": 443, $files}}" >/run/ca/config.json
    on app env PEBBLE_VA_NOSLEEP=1 pebble -config /run/ca/config.json >/var/log/pebble.log 2>&1 &
    disown
    eventually on app curl -fsS --cacert /run/ca/https.pem -o /run/ca/root.pem https://app.example.org:15000/roots/0
    docker cp /run/ca/https.pem hayloft:/data/etc/ca.pem
    printf 'HAYLOFT_S3_API_ACME_%s\n' DIRECTORY=https://app.example.org:14000/dir CA_FILE=/data/etc/ca.pem >>~/hayloft.env
}
