# scikit-learn's GridSearchCV; joblib passes the 2.4 MB of data as a memory-mapped file.
python_packages="scikit-learn"

prepare() {
    cat >main.py <<'END'
import sys
from sklearn.datasets import make_classification
from sklearn.ensemble import RandomForestClassifier
from sklearn.model_selection import GridSearchCV
X, y = make_classification(6000, 50, n_informative=10, random_state=0)
grid = {"max_depth": [6, 8, 10, 12], "min_samples_leaf": [1, 5], "random_state": range(int(sys.argv[1]))}
search = GridSearchCV(RandomForestClassifier(18), grid, n_jobs=4, refit=False).fit(X, y)
print(search.cv_results_["mean_test_score"])
END
}

command="$PYTHON main.py $SCALE"
