"""Measures downstream accuracy for the benchmark: a small CNN in PyTorch, without augmentation."""
import gzip

import numpy as np
import torch
from torch import nn


def read_split(folder, split):
    """Returns the images [N, 28, 28] and labels [N] of the split "train" or "t10k" in a folder of .gz files."""
    images, labels = (np.frombuffer(gzip.decompress((folder / f"{split}-{name}-ubyte.gz").read_bytes()), np.uint8, offset=offset)
                      for name, offset in [("images-idx3", 16), ("labels-idx1", 8)])
    return images.reshape(-1, 28, 28), labels


def accuracy(train, test, steps=600):
    """Returns the accuracy on `test`, in percent, of a CNN trained on `train`.

    Both are (uint8 images, labels). The test images are [N, H, W] or [N, C, H, W].
    """
    channels, height, width = (1, *test[0].shape[1:])[-3:]
    (x, y), (x_test, y_test) = ((torch.tensor(images).view(-1, channels, height, width) / 127.5 - 1, torch.tensor(labels).long().flatten())
                                for images, labels in (train, test))
    torch.manual_seed(0)
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    net = nn.Sequential(nn.Conv2d(channels, 16, 4, 2, 1), nn.ReLU(), nn.Conv2d(16, 32, 4, 2, 1), nn.ReLU(), nn.Flatten(),
                        nn.Dropout(0.3), nn.Linear(32 * (height // 4) * (width // 4), 128), nn.ReLU(), nn.Dropout(0.3),
                        nn.Linear(128, int(y_test.max()) + 1))
    optimizer = torch.optim.Adam(net.parameters())
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 4e-3, total_steps=steps)
    for _ in range(schedule.total_steps):
        batch = torch.randint(len(x), (100,))
        optimizer.zero_grad()
        nn.functional.cross_entropy(net(x[batch]), y[batch]).backward()
        optimizer.step()
        schedule.step()
    with torch.no_grad():
        return 100 * (net.eval()(x_test).argmax(1) == y_test).sum().item() / len(y_test)
