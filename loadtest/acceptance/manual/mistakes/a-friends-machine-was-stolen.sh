# The nearest mistakes in the guide's "A friend's machine was stolen". The machine has no gateway here, unlike in the page's own run.
S=a-friends-machine-was-stolen
without_pause='s/ --pause-clients//'
lose lyon
new_disk lyon
turns_up lyon lille
eventually has_joined lyon

mistake 'the revocation is skipped while the thief runs the machine'
refused 'lyon is up' step paris $S 3

mistake 'on a machine without a gateway'
refused "gateway's machine" step nantes $S 1 "$without_pause"

mistake 'with --pause-clients'
refused 'only for a machine with a gateway' step paris $S 1
works paris

mistake 'twice'
step paris $S 1 "$without_pause"
says 'already removed' step paris $S 1 "$without_pause"
eventually knows_it_is_removed lille
works paris

mistake 'a reboot before the replacement'
reboot paris nantes
on lille docker restart hayloft
eventually works paris
step paris $S 3
step lyon $S 4
whole lyon nantes paris
has_copy lyon

mistake 'the stolen machine still runs, and gets no new data'
upload_random after-the-theft 1
reboot paris lyon nantes
ready paris
whole lyon nantes paris
stores_text lyon after-the-theft
fails grep -r after-the-theft /run/lost/lyon
