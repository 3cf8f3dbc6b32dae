# The four workers of PyTorch's DataLoader decode and filter pictures, and pass their batches in shared memory.
debian_packages="python3-numpy python3-pil python3-torch"
export OMP_NUM_THREADS=1

prepare() {
    /usr/bin/python3 - <<'END'
import numpy as np
from PIL import Image
for i in range(16):
    Image.fromarray(np.random.default_rng(i).integers(0, 256, (600, 800, 3), "uint8")).save(f"{i}.jpg")
END
    cat >main.py <<'END'
import sys
import numpy as np, torch
from PIL import Image, ImageFilter
class Pictures(torch.utils.data.Dataset):
    def __len__(self):
        return 256 * int(sys.argv[1])
    def __getitem__(self, i):
        picture = Image.open(f"{i % 16}.jpg").rotate(i, Image.BICUBIC).filter(ImageFilter.GaussianBlur(3))
        return torch.from_numpy(np.array(picture.resize((64, 64))))
print([int(batch.sum()) for batch in torch.utils.data.DataLoader(Pictures(), 16, num_workers=4)])
END
}

command="/usr/bin/python3 main.py $SCALE"
