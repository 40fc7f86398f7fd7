# The nearest mistakes in the guide's "Ransomware has changed my files", and its variant for the key `laptop`.
S=ransomware-has-changed-my-files
ransomware backups

mistake 'on a machine without a gateway'
refused "gateway's machine" step lyon $S 1
refused "gateway's machine" step lyon $S 3

mistake 'the time is not set'
WHEN='' refused 'is not a date or time' step paris $S 3
returns paris backups backups/config /run/sample

mistake 'the key is not replaced first, so the attack repeats'
step paris $S 3
backup_restores backups
first=$WHEN
ransomware backups
WHEN=$first

mistake 'the key is replaced while a friend is offline'
power_cut lyon
step paris $S 1 >$OUTPUT
note_key backups-2
answers 403 paris backups backups

mistake 'the key is replaced twice'
refused 'no key is named `backups`' step paris $S 1
answers 200 paris backups-2 backups

mistake 'no preview, and twice'
step paris $S 3
says 'Nothing to restore' step paris $S 3
backup_restores backups-2

mistake 'the friend returns with the old key, and all reboot'
on lyon docker start hayloft
reboot paris nantes
ready paris
healthy
without nantes answers 403 paris backups backups
backup_restores backups-2
answers 404 paris backups-2 backups/ransom-note

mistake 'laptop gets a new secret'
cp "$NOTES/key.laptop" "$NOTES/key.stolen"
step paris my-machine-was-stolen 5
note_laptop_key
eventually serves paris
answers 403 paris stolen photos
reboot paris
eventually serves paris
answers 403 paris stolen photos

mistake 'laptop is deleted like any other key, although hayloft.env declares it'
hayloft key delete laptop --yes
reboot paris
ready paris
answers 403 paris laptop photos
eventually says 'declared key laptop was deleted' hayloft status
