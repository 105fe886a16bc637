module crowd-load

go 1.26.0
