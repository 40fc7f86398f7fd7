# The nearest mistakes in the guide's "All machines but one are lost".
S=all-machines-but-one-are-lost

mistake 'the others are up'
refused 'another node answers' step paris $S 1

mistake 'only one is lost'
lose lyon
eventually is_lost lyon
refused 'another node answers' step paris $S 1

lose nantes
new_disk lyon nantes
eventually is_lost nantes

mistake 'the first step is skipped'
refused 'recover --last-survivor' step paris $S 3

mistake 'twice'
step paris $S 1
eventually works paris
eventually refused 'only one of its layout already' step paris $S 1
upload_random on-the-survivor 1
answers 204 paris laptop photos/cat.jpg -X DELETE
is_the_survivors_state() { returns paris laptop photos/on-the-survivor /run/random && answers 404 paris laptop photos/cat.jpg && works paris; }

mistake 'the lost machines return before they are replaced, and the survivor reboots'
turns_up lyon lille
turns_up nantes nas
sleep 20
is_the_survivors_state
reboot paris
ready paris
for _ in {1..10}; do
    eventually works paris
    is_the_survivors_state
    sleep 3
done
says 'layout choose' hayloft status

mistake 'they are replaced while they run'
hayloft status
step paris $S 3
join lyon nantes
invitation_ends

mistake 'the loss is not accepted, and all reboot'
eventually has_copy lyon
eventually has_copy nantes
reboot paris lyon nantes
ready paris
eventually refused 'may be lost' hayloft health --strict
eventually refused 'may be lost' hayloft verify
ID=$(warning_id 'may be lost')
export ID

mistake 'the loss is accepted on a machine without a gateway, and then twice'
refused "gateway's machine" step lyon $S 2
step paris $S 2
step paris $S 2
eventually refused 'nodes with its abandoned data are running, and serve nothing' hayloft health --strict
is_the_survivors_state
switch_off lille nas
whole lyon nantes paris
is_the_survivors_state
