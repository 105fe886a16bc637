module aging

go 1.24
