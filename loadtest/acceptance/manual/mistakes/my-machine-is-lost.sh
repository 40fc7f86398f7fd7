# The nearest mistakes in the guide's "My machine is lost".
S=my-machine-is-lost
hayloft recovery-points take
before=$(date -u +%FT%T.%3NZ)
answers 204 paris laptop photos/cat.jpg -X DELETE
lose paris

mistake 'recovery.key is not on the new machine'
refused 'recovery.key: No such file' step paris $S 3

mistake 'the usual command, without the recovery key'
step paris start-the-server 3
ready paris
eventually says 'another cluster keep dialling.*HAYLOFT_RECOVERY_KEY' hayloft status
fails hayloft health --strict
other_key=$(hayloft recovery-key export)

mistake 'the recovery key, but on the volume of that empty cluster'
fetch_key
switch_off paris
step paris $S 3
eventually says 'belongs to another cluster than the supplied recovery key' hayloft status
destroy paris

mistake 'the key of another cluster'
echo "$other_key" >~/recovery.key
step paris $S 3
eventually logged paris 'recovery key belongs to another cluster'
destroy paris
fetch_key

mistake 'hayloft.env is the copy from before the port was opened'
cp ~/hayloft.env ~/complete.env
sed -i /PUBLIC_ADDRESS/d ~/hayloft.env
step paris $S 3
eventually logged paris 'no new cluster was created.*set HAYLOFT_PUBLIC_ADDRESS'
destroy paris
mv ~/complete.env ~/hayloft.env

mistake 'the port is not forwarded, the key is removed too early, and the machine reboots'
close_port paris
step paris $S 3
eventually logged paris 'forward its port to this machine'
step paris $S 5
open_port paris
eventually has_joined lyon
eventually says 'recover' hayloft status
fails hayloft health
switch_off paris
fetch_key
step paris $S 3
eventually logged paris 'no longer needs the recovery key'
eventually serves paris

mistake 'the start is repeated'
switch_off paris
step paris $S 3
eventually serves paris
says 'generation 2' hayloft encryption

mistake 'the review is confirmed on a machine without a gateway'
refused "gateway's machine" step lyon $S 4

mistake 'the review is skipped, and the machine reboots'
step paris $S 5
reboot paris
eventually works paris
eventually refused 'hayloft review' hayloft health --strict

mistake 'the review is confirmed twice'
says Confirmed step paris $S 4
says '^ ?== [^C]*Nothing is paused' step paris $S 4
whole lyon nantes paris

mistake 'the name is removed, although the replacement has it'
refused 'review pause-clients|cannot be removed' typed paris 'docker exec -it hayloft hayloft remove paris --force --yes --pause-clients'
works paris

mistake 'a point from before the loss needs the recovery key'
eventually hayloft encryption --wait
restore="s/--yes/--at $before --object cat.jpg --yes/"
refused 'recovery key' step paris i-deleted-something 2 "$restore"
step paris i-deleted-something 2 "$restore; s/exec/exec -it/"
returns paris laptop photos/cat.jpg cat.jpg

mistake 'the lost machine returns, and all reboot'
turns_up paris lille -e HAYLOFT_PUBLIC_ADDRESS=paris.example.org
# It cannot learn of its removal: the only open port leads to the replacement, whose key it does not know.
replacement=$(admin status | json "next(node['id'] for node in j['nodes'] if node['machine'] == 'paris' and node['isUp'])")
eventually says "${replacement:0:16} paris no role DOWN" on lille hayloft status
reboot paris lyon nantes
ready paris
whole lyon nantes paris
fails works lille
fails serves lille
switch_off lille

mistake 'another gateway has survived'
add_gateway_on_lyon
destroy paris
eventually works lyon
fetch_key
step paris $S 3
eventually logged paris 'no longer needs the recovery key'
step paris $S 4
step paris $S 5
ready paris
whole lyon nantes paris
works lyon
