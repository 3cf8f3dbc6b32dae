# A random walk. It takes two steps a second until the file `hurry` exists.
set.seed(7)
position <- 0
for (step in 1:3000) {
    position <- position + sum(rnorm(100))
    cat(step, round(position, 3), Sys.info()[["user"]], "\n")
    if (!file.exists("hurry")) {
        cat(step, "\n", file = "walk.trace", append = TRUE)
        Sys.sleep(0.5)
    }
}
