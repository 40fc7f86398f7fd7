# The nearest mistakes in the guide's "Only a data disk is left".
S=only-a-data-disk-is-left
hayloft meta snapshot
lose paris nantes
destroy lyon
fetch_key

mistake 'the disk is not mounted'
install -d -o 10001 /mnt/disk1/hayloft
step paris $S 1
eventually logged paris 'set HAYLOFT_NAME'
eventually fails is_running paris
test -z "$(ls -A /mnt/disk1/hayloft)"
destroy paris
new_disk paris
carry_disk lyon
new_disk lyon nantes

mistake 'without the recovery key'
step paris $S 1 's/-e HAYLOFT_RECOVERY_KEY//'
eventually logged paris 'no new cluster was created.*HAYLOFT_RECOVERY_KEY'
switch_off paris

mistake 'the second step is skipped'
step paris $S 1
eventually logged paris 'recovered from its data disks'
eventually says 'last-survivor' hayloft status
fails works paris
refused 'recover --last-survivor' step paris $S 5

mistake 'the recovery key is removed too early'
step paris $S 4
eventually hayloft machines
refused 'recovery key' step paris $S 2

mistake 'twice'
step paris $S 2 's/exec/exec -it/'
eventually works paris
eventually refused 'only one of its layout already' step paris $S 2 's/exec/exec -it/'
serves paris
upload_random on-the-survivor 1

mistake 'the lost machines return, and the survivor reboots'
turns_up paris nas -e HAYLOFT_PUBLIC_ADDRESS=paris.example.org
turns_up nantes app
# The old paris does not dial other members at its own address, so it cannot learn of its removal.
eventually logged nas 'paris.example.org:3901, but another node .* answers there'
eventually says 'abandoned data are running, and serve nothing: nantes' hayloft status
reboot paris
eventually works paris
returns paris laptop photos/on-the-survivor /run/random
fails works nas
fails serves nas
switch_off nas app

mistake 'the loss and the review are not confirmed'
step paris $S 5
mv "$NOTES"/token-for.{paris,lille}
join lille nantes
invitation_ends
eventually has_copy lille
eventually has_copy nantes
eventually refused 'may be lost' hayloft verify
refused 'hayloft review' hayloft health --strict
ID=$(warning_id 'may be lost')
export ID
step paris $S 3
reboot paris lille nantes
ready paris
whole lyon nantes paris
returns paris laptop photos/on-the-survivor /run/random
backup_restores backups
