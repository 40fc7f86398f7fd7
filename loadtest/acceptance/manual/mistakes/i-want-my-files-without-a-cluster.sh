# The nearest mistakes in the guide's "I want my files without a cluster", and its variant for a volume.
S=i-want-my-files-without-a-cluster
is_rescued() { on "$1" diff -r ~/pictures/holidays /mnt/rescue/photos/holidays && on "$1" cmp ~/pictures/diary /mnt/rescue/photos/diary; }
hayloft meta snapshot

mistake 'the directory was created by the engine, for root'
on lyon mkdir /mnt/rescue
refused 'Permission denied.*chown' step lyon $S 2
step lyon $S 1

mistake 'the key of another cluster'
on nas docker load -i ~/hayloft.tar
on nas docker run -d --name hayloft -v hayloft:/data hayloft
eventually on nas hayloft recovery-key export
other=$(</run/eventually)
destroy nas
refused 'belongs to another cluster' step lyon $S 2 "s/-it/-e HAYLOFT_RECOVERY_KEY=$other/"

mistake 'on a machine without that disk'
step paris $S 1
mkdir /mnt/disk1/hayloft
refused 'not a Hayloft data directory' step paris $S 2
test -z "$(ls /mnt/rescue)"

mistake 'while the cluster runs, from the volume'
start_client
step paris $S 2 's,-v /mnt/disk1/hayloft:,-v hayloft:,'
is_rescued paris
client_saw_no_error

mistake 'twice, and the disk stays as it was'
power_cut paris lyon nantes
checksum() { on lyon tar -C /mnt/disk1 --sort=name -c hayloft | sha256sum; }
before=$(checksum)
step lyon $S 2
step lyon $S 2
is_rescued lyon
test "$(checksum)" = "$before"

mistake 'the machines return'
reboot paris lyon nantes
ready paris
whole lyon nantes paris
