-- Runs sysbench-tpcc without the pause of 30 seconds in its load, which only parallel loads need.
require("tpcc")

function sleep() end

-- The original always returns the home warehouse, so that no transaction would involve a second one.
function other_ware(home)
    local count = sysbench.opt.scale
    if count == 1 then return home end
    return (home - 1 + sysbench.rand.uniform(1, count - 1)) % count + 1
end
