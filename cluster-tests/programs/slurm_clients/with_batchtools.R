# Runs an array with one task on each node, a job that fails, a job that is killed, and a future.
library(batchtools)

work <- function(number) {
  if (number == 4) stop("bad sample")
  if (number == 5) Sys.sleep(300)
  paste(system2("sh", c("~/migrate.sh", paste0("n", number)), stdout = TRUE), number^2)
}
report <- function(...) writeLines(paste(c(...), collapse = " "))

registry <- makeRegistry("logs")
registry$cluster.functions <- makeClusterFunctionsSlurm("slurm-simple")
jobs <- batchMap(work, 1:5)
resources <- list(ncpus = 1, walltime = 600, memory = 300, partition = "short")
submitJobs(data.frame(job.id = 1:3, chunk = 1L), c(resources, chunks.as.arrayjobs = TRUE))
submitJobs(4:5, resources)
report("IDs:", getJobStatus()$batch.id)

report("all succeeded:", waitForJobs(1:4, sleep = 0.5))
report("squares:", unlist(reduceResultsList(findDone())))
report("failed:", findErrors()$job.id, sub(".*: ", "", getErrorMessages(findErrors())$message))
while (nrow(findRunning(5)) == 0) Sys.sleep(0.5)
report("killed:", killJobs(5)$killed)

future::plan(future.batchtools::batchtools_slurm)
report("future:", future::value(future::future(paste(2^10, "in job", Sys.getenv("SLURM_JOB_ID")))))
