# The nearest mistakes in the guide's "A friend's machine or system disk is lost".
S=a-friends-machine-or-system-disk-is-lost

mistake 'the machine is still running'
refused 'nantes is up' step paris $S 2

lose nantes
eventually is_lost nantes

mistake 'the invitation lacks --replace'
refused 'add --replace' step paris $S 2 's/ --replace//'

mistake 'the invitation is made on a machine without a gateway'
refused "gateway's machine" step lyon $S 2

mistake 'the other friend is offline'
power_cut lyon
eventually is_lost lyon
refused 'too few nodes are up' step paris $S 2
on lyon docker start hayloft
eventually works paris

mistake 'the invitation is skipped'
rm -f "$NOTES/token"
refused TOKEN step nantes $S 3

mistake 'the friend starts without a token'
step nantes $S 3 's/-e HAYLOFT_JOIN_TOKEN=[^ ]*//'
eventually logged nantes 'no new cluster was created.*HAYLOFT_JOIN_TOKEN'
switch_off nantes

mistake 'two invitations, and the friend uses the first'
step paris $S 2
mv "$NOTES/token" "$NOTES/token-for.nantes"
step paris $S 2
mv "$NOTES/token" "$NOTES/second-token"
step nantes $S 3
eventually logged nantes 'token was cancelled'
switch_off nantes
rm "$NOTES/token-for.nantes"
cp "$NOTES/second-token" "$NOTES/token"

mistake 'the other friend uses the token'
on lyon docker rm --force hayloft
step lyon $S 3
eventually has_joined lyon
eventually says 'TOKEN is ignored: .*already a member as lyon' on lyon hayloft status
has_copy lyon
is_lost nantes

mistake 'the replacement reboots at once'
step nantes $S 3
eventually has_joined nantes
reboot nantes paris
ready paris
whole lyon nantes paris
has_copy nantes

mistake 'the token is used again'
on lille docker load -i ~/hayloft.tar
on lille install -d -o 10001 /mnt/disk1/hayloft
step lille $S 3
eventually logged lille 'has already used this token'
destroy lille

mistake 'the lost machine returns'
turns_up nantes lille
eventually knows_it_is_removed lille
whole lyon nantes paris
without lyon works paris
