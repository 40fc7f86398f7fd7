# The nearest mistakes in the guide's "A data disk has failed".
S=a-data-disk-has-failed
hayloft recovery-points take

mistake 'the disk is only missing'
power_cut lyon
on lyon sh -ec 'mkdir /mnt/disk2/unplugged; mv /mnt/disk1/hayloft /mnt/disk2/unplugged; install -d -o 10001 /mnt/disk1/hayloft'
on lyon docker start hayloft
eventually says 'lyon.* mount' hayloft status
works paris
on lyon sh -ec 'rmdir /mnt/disk1/hayloft; cp -a /mnt/disk2/unplugged/hayloft /mnt/disk1'
on lyon docker restart hayloft
whole lyon nantes paris
has_points

new_disk lyon

mistake 'the restart is skipped, so the container still sees the old disk'
on lyon install -d -o 10001 /mnt/disk1/hayloft
eventually says 'accept-disk /disk1' hayloft status
step lyon $S 2
healthy
reboot lyon
eventually says '/disk1 on lyon.* not mounted.*accept-disk /disk1' hayloft status

mistake 'the directory belongs to root'
on lyon chown 0 /mnt/disk1/hayloft
on lyon docker restart hayloft
refused 'Permission denied.*chown' step lyon $S 2

mistake 'the disk is not accepted, and the machine reboots'
step lyon $S 1
reboot lyon
eventually says 'accept-disk /disk1' hayloft status
fails hayloft health --strict
fails has_copy lyon /mnt/disk1/hayloft

mistake 'on the wrong machines'
refused '/disk1 is not listed' step paris $S 2
refused 'is a Hayloft disk already' step nantes $S 2
has_copy nantes

mistake 'twice'
step lyon $S 2
eventually has_copy lyon
refused 'is a Hayloft disk already' step lyon $S 2
has_copy lyon
accept_warning 'Recovery points on lyon'
whole lyon nantes paris

mistake 'a reboot afterwards'
reboot lyon paris
ready paris
whole lyon nantes paris
has_copy lyon

mistake 'the old disk is mounted again'
upload_random later 2
healthy
power_cut lyon
on lyon sh -ec 'rm -r /mnt/disk1/hayloft; cp -a /mnt/disk2/unplugged/hayloft /mnt/disk1'
on lyon docker start hayloft
eventually says 'hayloft disk retire /disk1 --lost' hayloft status
on lyon docker exec hayloft hayloft disk retire /disk1 --lost
whole lyon nantes paris
hayloft meta snapshot
on lyon read_disk /mnt/disk1 --bucket photos --prefix later --to /run/later
cmp /run/later/photos/later /run/random
