# Sourced after actions.sh: observes the guide's machines from outside, as a client, a host or a receiver of alerts would.
# Checks are also called in conditions, where Bash ignores `set -e`, so each joins its commands with `&&`.

# --- Commands

# says PATTERN COMMAND...: the command succeeds, and prints that.
says() { "${@:2}" >/run/said 2>&1 && cat /run/said && matches "$1" </run/said || { cat /run/said; false; }; }
# refused PATTERN COMMAND...: the command fails, and names that cause.
refused() {
    local code=0
    "${@:2}" >/run/said 2>&1 || code=$?
    cat /run/said
    [ $code != 0 ] && matches "$1" </run/said
}
logged() { on "$1" docker logs hayloft 2>&1 | matches "$2"; }
alerted() { matches "$1" </run/webhook; }
is_private() { test -s "$1" && test "$(stat -c %a "$1")" = 600; }

# --- Clients

# answers STATUS MACHINE KEY PATH [CURL OPTION]...
answers() {
    local status
    status=$(request "${@:2}") || return
    [ "$status" = "$1" ] || { echo "$4: status $status instead of $1"; head -c 500 $BODY; false; }
}
# returns MACHINE KEY PATH FILE
returns() { answers 200 "$1" "$2" "$3" && cmp $BODY "$4"; }
ready() { eventually on "$1" curl -fsS http://127.0.0.1:3900/health/ready; }
serves() {
    returns "$1" laptop photos/holidays/beach.jpg ~/pictures/holidays/beach.jpg && returns "$1" laptop photos/diary ~/pictures/diary
}
# works MACHINE...: each gateway stores new bytes, and returns them.
works() {
    local name
    for name; do
        head -c 20000 /dev/urandom >$BODY.sent && answers 200 "$name" laptop "photos/${BODY##*/}" -T $BODY.sent &&
            returns "$name" laptop "photos/${BODY##*/}" $BODY.sent || return
    done
}
# share_an_upload MACHINE PORT PORT: the gateways take turns with the requests of one multipart upload.
share_an_upload() {
    local id tag
    PORT=$2 answers 200 "$1" laptop 'photos/shared?uploads=' -X POST && id=$(grep -oP '<UploadId>\K[^<]+' $BODY) &&
        PORT=$3 answers 200 "$1" laptop "photos/shared?partNumber=1&uploadId=$id" -T /run/sample -D /run/headers &&
        tag=$(grep -ioP '^etag: \K\S+' /run/headers) &&
        PORT=$2 answers 200 "$1" laptop "photos/shared?uploadId=$id" \
            -d "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>$tag</ETag></Part></CompleteMultipartUpload>" &&
        PORT=$3 returns "$1" laptop photos/shared /run/sample
}
client_saw_no_error() {
    touch /run/client.stop && eventually test -e /run/client.stopped && test -s /run/client.successes && fails cat /run/client.errors 2>/dev/null
}
# backup_restores KEY [REPOSITORY]
backup_restores() {
    local to
    to=$(mktemp -d -p /run) && with_key "$1" timeout 60 restic -r "${2:-$RESTIC_REPOSITORY}" --no-lock --no-cache restore latest --target "$to" &&
        diff -r ~/documents "$to$HOME/documents"
}
# keeps_versions KEY: the key overwrites and deletes in `backups`, but cannot destroy what was there.
keeps_versions() {
    local version
    answers 200 paris "$1" backups/trial -T /run/sample -D /run/headers && version=$(grep -ioP 'x-amz-version-id: \K\S+' /run/headers) &&
        answers 200 paris "$1" backups/trial -T ~/pictures/diary && answers 204 paris "$1" backups/trial -X DELETE &&
        answers 404 paris "$1" backups/trial && answers 403 paris "$1" "backups/trial?versionId=$version" -X DELETE &&
        returns paris "$1" "backups/trial?versionId=$version" /run/sample
}
# token_works TOKEN: at the console.
token_works() { sign_in "{\"token\": \"$1\"}" && console api/ListBuckets | matches photos; }
token_is_refused() { refused 'error: 40[13]' token_works "$1"; }
# console_lists KEY BUCKET: the key signs in, and sees only that bucket.
console_lists() {
    sign_in "$(sed -E 's/(.*):(.*)/{"accessKeyId": "\1", "secretAccessKey": "\2"}/' "$NOTES/key.$1")" &&
        test "$(console s3/ | grep -oP '<Name>\K[^<]+')" = "$2"
}
printed_token() { grep -oP '\b[0-9a-f]{24}\.[0-9a-f]{64}\b' $OUTPUT; }
# The store of `start_background_work` has the latest upload.
is_replicated() { returns app offsite replica/for-the-replica /run/random; }
# wan_bytes HOME rx|tx: what has crossed its router.
wan_bytes() { on "$1-router" ip -s -j link show wan | json "j[0]['stats64']['$2']['bytes']"; }
# has_dialled MACHINE HOME: a connection from that machine passes the home's open port.
has_dialled() {
    on "$2-router" conntrack --dump --proto tcp --state ESTABLISHED --orig-port-dst 3901 --orig-src "$(getent hosts "$1.example.org" | cut -d' ' -f1)" |
        matches ASSURED
}
# reads_locally HOME: far less than the 3 MB of the pictures crosses its router.
reads_locally() {
    local before
    before=$(wan_bytes "$1" rx) && serves "$1" && [ $(($(wan_bytes "$1" rx) - before)) -lt 1000000 ]
}

# --- Disks

# has_copy MACHINE [DIRECTORY]: the pictures can be read from that data disk alone.
has_copy() {
    local to code=0
    to=$(mktemp -d -p /run)
    # The metadata on a data disk would otherwise be up to a minute old.
    on "$1" hayloft meta snapshot >/dev/null 2>&1 || hayloft meta snapshot >/dev/null || true
    on "$1" read_disk "${2:-$(data_dir "$1")}" --bucket photos --prefix holidays/ --to "$to" &&
        diff -r ~/pictures/holidays "$to/photos/holidays" || code=1
    rm -r "$to"
    return $code
}
# stores_text MACHINE TEXT: in any file of its volume or data disk.
stores_text() { on "$1" grep -rqF -- "$2" "$(volume "$1")" /mnt/disk1; }
# uses_less_than MIB: the data directory of paris.
uses_less_than() { test "$(du -sm "$(data_dir paris)" | cut -f1)" -lt "$1"; }
has_disk_directory() { test "$(on "$1" stat -c %u /mnt/disk1/hayloft)" = 10001; }

# --- Containers

container() { on "$1" docker inspect --type container --format "$2" hayloft; }
image_id() { on "$1" docker image inspect --format '{{.Id}}' "${2:-hayloft}"; }
is_running() { test "$(container "$1" '{{.State.Running}}')" = true; }
runs_newest_image() { is_running "$1" && test "$(container "$1" '{{.Image}}')" = "$(image_id paris)"; }
# The container runs, starts after a reboot, and has no recovery key.
is_permanent() {
    is_running "$1" && container "$1" '{{.HostConfig.RestartPolicy.Name}}' | matches unless-stopped &&
        fails matches RECOVERY_KEY <<<"$(container "$1" '{{.Config.Env}}')"
}

# --- The cluster

has_joined() { admin status | json "any(node['isUp'] and node.get('machine') == '$1' for node in j['nodes'])"; }
is_lost() {
    admin status | json "any(node.get('machine') == '$1' and {'id': node['id'], 'state': 'down'} in j['health']['nodes'] for node in j['nodes'])"
}
has_capacity() { admin status | json "any(node.get('machine') == '$1' and (node['role'] or {}).get('capacity') == $2 for node in j['nodes'])"; }
knows_it_is_removed() { says 'has removed this machine' on "$1" sh -c 'hayloft status || true'; }
may_be_wiped() { on "$1" hayloft --json leave | matches safeToWipe; }
has_points() { admin recovery-points | json "all(node['points'] for node in j['success'].values())"; }
retains_at_least() { admin recovery-points | json "all(node['summary']['retainedBytes'] >= $1 for node in j['success'].values())"; }
# invitations_expire_within HOURS
invitations_expire_within() {
    admin machines | json "max(item['expires'] for item in j['invitations']) < '$(date -u -d "$1 hours 1 minute" +%FT%T)'"
}
# warning_id PATTERN: the ID that the status prints for accepting that warning.
warning_id() { hayloft status | tr -s ' \n' ' ' | grep -oP "$1.*?hayloft accept \K[0-9a-f]+" | sed -n 1p | grep .; }
warnings() { admin status | json "len(j['health'].get('warnings', [])) == $1"; }

# whole MACHINE...: waits until exactly these machines, in alphabetical order, hold all data.
whole() { eventually is_whole "$@" && serves paris && works paris; }
is_whole() {
    sleep 2
    hayloft health --strict && copies 3 &&
        admin status | json "sorted(node['machine'] for node in j['nodes'] if not node.get('removed')) == '$*'.split()" &&
        hayloft verify
}

# --- Sign-in links and HTTPS

printed_link() { grep -oP 'http\S+#sign-in=\S+' $OUTPUT; }
link_works() { sign_in "{\"link\": \"${1#*=}\"}" && console api/ListBuckets | matches photos; }
# https_get URL [OPTION]...: from outside the homes, and trusting only the CA of `start_certificate_authority`.
https_get() { on app curl -fsS --max-time 10 --cacert /run/ca/root.pem "$@"; }
phone_signs_in() {
    local options=(-b /run/ca/cookies -c /run/ca/cookies -H 'x-hayloft-console: 1')
    https_get "${1%#*}session" "${options[@]}" --json "{\"link\": \"${1#*=}\"}" >/dev/null
    https_get "${1%#*}session" "${options[@]}" | json "j['s3']['url'] == 'https://paris.example.org'"
}
