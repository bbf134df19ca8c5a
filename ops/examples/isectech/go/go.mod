module isectech

go 1.19
