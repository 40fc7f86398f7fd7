# Runs after the page households.md: checks where each household's data is, and who can read it.
declare -A HOME_OF=([anna]=paris [ben]=lyon [cleo]=nantes)
trap 'echo "== households.sh: $BASH_COMMAND" >&2' ERR

as_owner() { on "${HOME_OF[$1]}" hayloft --instance "$1" "${@:2}"; }
# request KEY_OF GATEWAY_OF [CURL OPTION]...
request() {
    on "${HOME_OF[$2]}" bash -ec "$(declare -f s3); . /run/$1.key; $(grep ENDPOINT_URL= "/run/$2.key"); s3 photos/diary ${*:3}"
}

for owner in anna ben cleo; do
    as_owner $owner layout wait
    as_owner $owner bucket create photos --with-key | grep ^export >/run/$owner.key
    # Random bytes, because compression would hide the marker too.
    { head -c 100000 /dev/urandom; echo "secret of $owner"; head -c 100000 /dev/urandom; } >/run/$owner.diary
    eventually request $owner $owner -T /run/$owner.diary
done

echo "== ${SECONDS}s An access key works only in its own cluster"
for owner in anna ben cleo; do
    request $owner $owner | cmp - /run/$owner.diary
    for other in anna ben cleo; do
        [ $other = $owner ] || test "$(request $other $owner -w '%{http_code}')" = 403
    done
done

echo "== ${SECONDS}s A gateway reaches its node over the local socket"
is_connected_locally() { grep -q " 03 .*@hayloft-$(hayloft storage --instance anna --print-node-id)" /proc/net/unix; }
eventually is_connected_locally

echo "== ${SECONDS}s A daemon's user reads only its own files"
# readable USER PATH...
readable() {
    find "${@:2}" -type f | setpriv --reuid="$1" --regid="$1" --init-groups sh -c 'while read -r f; do [ ! -r "$f" ] || echo "$f"; done'
}
if [ "$REAL_USERS" ]; then
    secrets=(/etc/hayloft-anna/{admin_token,gateway.toml} /var/lib/hayloft-anna-gateway/{gateway_key.pem,roster})
    test "$(readable hayloft-anna-gateway "${secrets[@]}" | wc -l)" = 4
    test -z "$(readable hayloft-anna "${secrets[@]}" /{etc,var/lib}/hayloft-{ben,cleo})"
    test -z "$(readable hayloft-anna-gateway /{etc,var/lib}/hayloft-{ben,cleo})"
    test -z "$(readable hayloft-ben "${secrets[@]}" /{etc,var/lib}/hayloft-{anna,cleo})"
    test "$(stat -c %U "/proc/$(</run/hayloft-storage@ben.pid)")" = hayloft-ben
fi

echo "== ${SECONDS}s Each home's disk alone has each household's data, and yields it only to that household's recovery key"
# extracts HOME DISK_OF KEY_OF
extracts() {
    local to
    to=$(mktemp -d)
    HAYLOFT_RECOVERY_KEY=$(<"$NOTES/recovery-key.${HOME_OF[$3]}") on "$1" hayloft extract "/var/lib/hayloft-$2/data" --bucket photos --to "$to" &&
        cmp "$(find "$to" -name diary)" "/run/$2.diary"
}
for owner in anna ben cleo; do eventually as_owner $owner verify; as_owner $owner meta snapshot; done
for host in anna ben cleo; do
    for owner in anna ben cleo; do
        eventually extracts "${HOME_OF[$host]}" $owner $owner
        [ $host = $owner ] || fails extracts "${HOME_OF[$host]}" $owner $host
        [ $host = $owner ] || on "${HOME_OF[$host]}" test ! -e /var/lib/hayloft-$owner-gateway
    done
    fails on "${HOME_OF[$host]}" grep -rq 'secret of [abc]' /var/lib
done
echo "== ${SECONDS}s Done"
