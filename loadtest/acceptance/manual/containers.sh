# Sourced after fixtures.sh and homes.sh by deploy/package/test_guide.py: gives each machine a container engine of its own.
# `docker` is podman. It differs from the guide's in three ways:
#
# - `build` takes the program from the image archive $IMAGE instead of compiling it.
# - `run` adds the restrictions in $RESTRICTIONS, and shortens two delays.
# - An invitation that waits for its machines continues in the background, until `invitation_ends`.
MACHINES="paris lyon nantes lille app nas"
EVENTUALLY_SECONDS=${EVENTUALLY_SECONDS:-300}
POLL_SECONDS=1
rm /run/bin/systemctl
rmdir /run/systemd/system

engine() {
    local podman="podman --runtime=runc --cgroup-manager=cgroupfs --events-backend=none" number=0 name
    case "$*" in
    build*) exec $podman build --quiet --pull=never --build-context build=/run/stage "${@:2}" ;;
    load*) exec $podman load --quiet "${@:2}" ;;
    run*) exec $podman run --pull=never $RESTRICTIONS -e HAYLOFT_WORKERS_DOWN_AFTER=5s -e HAYLOFT_WORKERS_BLOCK_GRACE=20s "${@:2}" ;;
    exec*invite*--apply)
        rm -f /run/invitation.status
        : >/var/log/invitation.log
        setsid sh -c '"$@"; echo $? >/run/invitation.status' - $podman "$@" </dev/null >/var/log/invitation.log 2>&1 &
        for name in "${@:5:2}"; do
            number=$((number + 1))
            until grep -oP 'hayloft join \Khl1-\S+' /var/log/invitation.log | sed -n ${number}p | grep . >"$NOTES/token-for.$name"; do
                [ ! -e /run/invitation.status ] || { cat /var/log/invitation.log; return 1; }
                sleep 0.2
            done
        done
        cat /var/log/invitation.log
        ;;
    *) exec $podman "$@" ;;
    esac
}
program docker "$(declare -f engine); engine \"\$@\""
program hayloft 'exec docker exec hayloft hayloft "$@"'
admin() { hayloft --json "$@"; }

typed() {
    [ ! -s "$NOTES/token-for.$1" ] || cp "$NOTES/token-for.$1" $NOTES/token
    command typed "$@"
}

invitation_ends() {
    eventually test -s /run/invitation.status
    cat /var/log/invitation.log
    test "$(</run/invitation.status)" = 0
    rm /run/invitation.status /var/log/invitation.log $NOTES/token-for.*
}

remove_containers() {
    local code=$? name
    set +e
    [ $code = 0 ] || { hayloft status; tail -n 15 /var/log/*.log; }
    for name in $MACHINES; do
        [ $code = 0 ] || on "$name" docker logs --tail 20 hayloft
        on "$name" docker rm --all --force --time=0
    done
    exit $code
}

hostname paris
ip link set lo up
for name in $MACHINES; do
    [ "$name" = paris ] || host "$name"
    for directory in /var/lib /mnt /mnt/disk{1,2,3} /dev/shm /run/{containers,libpod,lock,netns,runc}; do
        on "$name" sh -ec "mkdir -p $directory; mount -t tmpfs -o size=2T,mode=755 $name $directory"
    done
    if [ "$name" = app ]; then uplink app app; else router "$name"; fi
done
trap remove_containers EXIT

mkdir -p /run/stage deploy
cp -r "$REPOSITORY/deploy/compose" deploy/
docker load --input "$IMAGE"
cp -a "$(docker image mount hayloft)" /run/stage/image
docker image unmount hayloft
docker rmi --all --force
# Runs outside any container. A machine with a cluster of its own still has that cluster's key.
program read_disk 'HAYLOFT_RECOVERY_KEY=$(hayloft recovery-key export 2>/dev/null || cat "$NOTES/recovery-key") \
    exec /run/stage/image/usr/bin/hayloft extract "$@"'
