# What the guide's text promises without a command of its own. Runs on the three homes.

echo "== ${SECONDS}s Reads and writes continue while either friend is offline, and the status stays short"
# Verdicts, then problems, then machines.
status_is_short() {
    is_lost "$1" && hayloft status >/run/status && cat /run/status && [ "$(wc -l </run/status)" -le 20 ] &&
        matches "^Data: .* Service: .* Problems: - [^.]*$1[^.]* is down.* invite $1 --replace.* Machine" </run/status
}
for friend in lyon nantes; do
    without $friend eval "serves paris && works paris && status_is_short $friend"
done

echo "== ${SECONDS}s A full node refuses new data, and still serves reads and deletions. The owner cannot override a host's limit"
upload_random expendable 10
for friend in lyon nantes; do on $friend hayloft capacity 10M; done
has_capacity lyon 500e9
eventually answers 507 paris laptop photos/refused -T /run/sample
serves paris
answers 204 paris laptop photos/expendable -X DELETE
answers 404 paris laptop photos/expendable
for friend in lyon nantes; do on $friend hayloft capacity 500G; done
whole lyon nantes paris

echo "== ${SECONDS}s A node repairs its disk from the other copies"
power_cut lyon
damage_disk lyon
fails has_copy lyon
on lyon docker start hayloft
eventually has_joined lyon
eventually hayloft repair scrub
eventually has_copy lyon
accept_warning "has had errors"

echo "== ${SECONDS}s A friend's open port, without a gateway, lets an upload cross the uplink once"
upload_crosses_once() {
    local before
    before=$(wan_bytes paris tx) && upload_random measured 10 && sleep 5 && [ $(($(wan_bytes paris tx) - before)) -lt 15000000 ]
}
fails upload_crosses_once
open_port lyon
on lyon docker rm --force hayloft
step lyon invite-your-friends 4 's/-e HAYLOFT_JOIN_TOKEN=[^ ]*/-p 3901:3901 -e HAYLOFT_PUBLIC_ADDRESS=lyon.example.org/'
healthy
eventually upload_crosses_once
fails says 'half of' hayloft status

echo "== ${SECONDS}s A directory of user 10001 can take the place of the volume"
on nas docker load -i ~/hayloft.tar
on nas install -d -o 10001 /mnt/disk1/own
step nas start-the-server 3 's,-v hayloft:,-v /mnt/disk1/own:,'
eventually works nas
on nas test -d /mnt/disk1/own/var/lib/hayloft/data/segments
switch_off nas

echo "== ${SECONDS}s A machine with several disks keeps working when one fails, and refills its replacement"
on nas rm -r /mnt/disk1/own
use_several_disks
new_disk nas
serves nas
works nas
step nas a-data-disk-has-failed 1
ready nas
step nas a-data-disk-has-failed 2
eventually has_copy nas /mnt/disk1/hayloft
eventually on nas hayloft health --strict
eventually on nas hayloft verify
