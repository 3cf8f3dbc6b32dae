# Forked workers with streams of random numbers.
RNGkind("L'Ecuyer-CMRG")
set.seed(7)
data <- rnorm(4000)
medians <- parallel::mclapply(1:8, function(i) mean(replicate(400, median(sample(data, replace = TRUE)))), mc.cores = 2)
print(unlist(medians), digits = 12)
