-- sysbench's own oltp_read_write. The only addition ends the run when the file `stop` exists.
require("oltp_read_write")

local transaction, acknowledged = event, 0

function event()
   transaction()
   acknowledged = acknowledged + 1
   if io.open("stop") then
      print("acknowledged " .. acknowledged)
      return true
   end
end
