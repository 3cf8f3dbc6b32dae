# Forked workers that announce themselves, and then wait until the file `go` exists.
work <- function(number) {
  dir.create(file.path("workers", Sys.getpid()), showWarnings = FALSE)
  while (!file.exists("go")) Sys.sleep(0.2)
  number * number
}
print(unlist(parallel::mclapply(1:8, work, mc.cores = 2)))
