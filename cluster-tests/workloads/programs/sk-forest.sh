# A random forest of scikit-learn, which uses threads and therefore cannot spread.
python_packages="scikit-learn"

prepare() {
    cat >main.py <<'END'
import sys
from sklearn.datasets import make_classification
from sklearn.ensemble import RandomForestClassifier
X, y = make_classification(6000, 50, n_informative=10, random_state=0)
print(RandomForestClassifier(180 * int(sys.argv[1]), random_state=0, n_jobs=4).fit(X, y).feature_importances_.round(6))
END
}

command="$PYTHON main.py $SCALE"
