# The nearest mistakes in the guide's "My machine was stolen". No friend has a gateway here, unlike in the page's own run.
S=my-machine-was-stolen
cp "$NOTES/key.laptop" "$NOTES/key.stolen"
cp "$NOTES/key.gallery" "$NOTES/key.stolen-gallery"
stolen_token=$(<"$NOTES/admin-token")
is_locked_out() { answers 403 paris stolen photos && answers 403 paris stolen-gallery photos && token_is_refused "$stolen_token"; }
open_port lyon
switch_off lyon
step lyon invite-your-friends 4 's/-e HAYLOFT_JOIN_TOKEN=[^ ]*/-p 3901:3901 -e HAYLOFT_PUBLIC_ADDRESS=lyon.example.org/'
eventually says lyon.example.org hayloft status --details
healthy
lose paris
turns_up paris lille
eventually answers 200 lille stolen photos/thief -T /run/sample

mistake 'the revocation is typed on a machine without a gateway'
refused "gateway's machine" step lyon $S 1

mistake "the friend's port stays open, so the stolen machine stays connected"
fetch_key
step paris $S 3
eventually logged paris 'Waiting: (no other machine|the machine that this one would replace is still running)'
close_port lyon
on lyon docker restart hayloft
eventually logged paris 'no longer needs the recovery key'
open_port lyon
eventually logged lille 'removed from the cluster'
switch_off lille

mistake 'the revocation is typed on the replacement, which has the same name'
refused 'review pause-clients|cannot be removed' step paris $S 1
eventually hayloft health

mistake 'the clients are not locked out'
step paris $S 5
note_laptop_key
eventually serves paris
answers 403 paris stolen photos
answers 200 paris stolen-gallery photos
says 'a thief.* can still use the keys.*review pause-clients' hayloft review
fails hayloft health --strict

mistake 'they are locked out late, when the container no longer has the recovery key'
refused 'recovery key' step paris $S 4
step paris $S 4 's/exec/exec -it/'
eventually is_locked_out

mistake 'twice, and the machine reboots'
step paris $S 4 's/exec/exec -it/'
reboot paris
ready paris
is_locked_out

mistake 'the secret of laptop is changed a second time'
step paris $S 5
note_laptop_key
eventually serves paris

mistake 'the key backups is forgotten'
step paris $S 6 >$OUTPUT
note_key gallery
says 'key/HK[0-9a-f]+' step paris $S 7
eventually answers 200 paris backups backups
is_locked_out

mistake 'the thief switches the machine on again, and all reboot'
turns_up paris lille -e HAYLOFT_PUBLIC_ADDRESS=paris.example.org
eventually logged lille 'removed from the cluster'
reboot paris lyon nantes
ready paris
whole lyon nantes paris
is_locked_out
returns paris gallery photos/cat.jpg cat.jpg
fails answers 200 lille stolen photos/thief -T /run/sample
switch_off lille

mistake 'the replacement is stolen too'
add_gateway_on_lyon
lose paris
turns_up paris lille
eventually works lille
# The name is refused only once this gateway sees that the replacement is up.
eventually says 'paris +storage, gateway +\S+ +up' on lyon hayloft machines
refused 'name it by its key' step lyon $S 1
step lyon $S 1 "s/remove paris/remove $(grep -oP 'its key, \K\w+' /run/said)/"
eventually logged lille 'removed from the cluster'
eventually answers 403 lyon laptop photos
