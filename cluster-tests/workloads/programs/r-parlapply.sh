# R bootstraps a logistic regression with parLapply.
debian_packages="r-base-core r-cran-boot"

prepare() {
    cat >main.R <<'END'
library(parallel)
scale <- as.integer(commandArgs(TRUE))
work <- function(seed) {
  set.seed(seed)
  sd(boot::boot(infert, function(d, i) coef(glm(case ~ age + parity + spontaneous, binomial, d[i, ]))[2], R = 150)$t)
}
cluster <- makeCluster(4)
out <- parLapply(cluster, 1:(32 * scale), work)
stopCluster(cluster)
print(sum(unlist(out)), digits = 15)
END
}

command="Rscript main.R $SCALE"
