# The workers of a PSOCK cluster are orphans, and get their vectors through TCP.
library(parallel)
cluster <- makeCluster(2)
clusterSetRNGStream(cluster, 1)
vectors <- rep(list(numeric(100000)), 4)
for (round in 1:40) {
    vectors <- parLapply(cluster, vectors, function(vector) {
        Sys.sleep(0.01)
        vector + runif(length(vector))
    })
    cat(sprintf("%.6f", sapply(vectors, sum)), "\n")
}
stopCluster(cluster)
