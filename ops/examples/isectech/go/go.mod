module isectech

go 1.27
