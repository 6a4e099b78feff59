#pragma once

// The scores of summary.json and metrics.jsonl, as people read them.

namespace agon::cli {

struct ScoreKind {
  const char *key, *title, *note;
  bool higher;          ///< is better
  bool detail = false;  ///< left out of tables, which would be too wide
};
/// In the order of every table and report: the score to trust comes first.
inline constexpr ScoreKind kScores[] = {
    {"fd", "Fréchet distance", "on the feature extractor's features, lower is better", false},
    {"fid", "Fréchet inception distance", "the same on Inception-v3's features, as papers quote it", false},
    {"ms", "MNIST score", "higher is better", true},
    {"is", "Inception score", "on this feature extractor, higher is better", true},
    {"fd_logits", "Fréchet distance on logits", "as in the MD-GAN paper, lower is better", false},
    {"tvd", "Class total variation", "lower is better", false},
    {"modes", "Modes covered", "Gaussians that were hit, higher is better", true},
    {"high_quality", "Share of points near a mode", "within 3 standard deviations, higher is better", true},
    {"kid", "Kernel distance", "on the features, lower is better", false, true},
    {"precision", "Precision", "share of samples that look real", true, true},
    {"recall", "Recall", "share of real images that samples come near", true, true},
    {"density", "Density", "real neighborhoods around a sample, higher is better", true, true},
    {"coverage", "Coverage", "share of real neighborhoods that hold a sample", true, true},
};

}  // namespace agon::cli
