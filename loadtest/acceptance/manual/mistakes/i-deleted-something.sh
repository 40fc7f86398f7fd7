# The nearest mistakes in the guide's "I deleted something", and the other cases that its text names.
S=i-deleted-something

mistake 'there is no recovery point yet'
put_picture() { answers 200 paris laptop photos/holidays/beach.jpg -T "$1"; }
answers 204 paris laptop photos/holidays/beach.jpg -X DELETE
refused 'no recovery point' step paris $S 2
put_picture ~/pictures/holidays/beach.jpg

hayloft recovery-points take
upload_random holidays/after-the-point 1
rclone delete hayloft:photos/holidays

mistake 'on a machine without a gateway'
refused "gateway's machine" step lyon $S 2

mistake 'only the preview'
says 'Nothing was changed: repeat the command with --yes' step paris $S 1
answers 404 paris laptop photos/holidays/beach.jpg

mistake 'a misspelt folder'
refused 'spelling of the prefix' step paris $S 2 "s/--yes/--prefix holydays --yes/"

mistake 'a reboot first, no preview, and a friend is offline'
reboot paris lyon nantes
ready paris
healthy
power_cut lyon
step paris $S 2
serves paris
answers 404 paris laptop photos/holidays/after-the-point

mistake 'twice'
says 'Nothing to restore' step paris $S 2
serves paris

mistake 'the friend returns, and all reboot'
on lyon docker start hayloft
whole lyon nantes paris
reboot paris lyon nantes
ready paris
without nantes serves paris

mistake 'an overwritten object needs a time'
hayloft recovery-points take
before=$(date -u +%FT%T.%3NZ)
sleep 1
put_picture /run/sample
says 'give --at a time before' step paris $S 2
step paris $S 2 "s/--yes/--at $before --yes/"
serves paris

mistake 'a deleted bucket'
hayloft recovery-points take
rclone delete hayloft:photos
hayloft bucket delete photos --yes
step paris $S 2
eventually serves paris

mistake 'a protected bucket returns a file that no point has'
answers 200 paris backups backups/after-the-point -T /run/sample
answers 204 paris backups backups/after-the-point -X DELETE
step paris $S 2 "s/photos/backups --prefix after-/"
returns paris backups backups/after-the-point /run/sample
