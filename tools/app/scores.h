#pragma once

#include <string>

namespace agon::cli {

/// Describes how tables and charts show a score from summary.json or metrics.jsonl.
struct ScoreKind {
  const char* key;        ///< JSON field.
  const char* title;      ///< Name in reports.
  const char* note;       ///< Short explanation beside the title.
  bool higher_is_better;  ///< False for distances.
  bool detail = false;    ///< Omitted from tables to keep them narrow.

  /// Returns the note, followed by the name of the `features` that the score is measured in, if there are any.
  std::string note_with(const std::string& features) const {
    return features.empty() ? note : note + ("; features: " + features);
  }
};

/// Lists the scores in display order, the most reliable one first.
/// The columns are key, title, note, higher_is_better and detail.
inline constexpr ScoreKind kScores[] = {
    {"fd", "Fréchet distance", "lower is better", false},
    {"fid", "Fréchet Inception distance", "lower is better", false},
    {"intra_fd", "Intra-class Fréchet distance", "lower is better", false, true},
    {"ms", "MNIST score", "higher is better", true},
    {"is", "Inception score", "higher is better", true},
    {"fd_logits", "Fréchet distance on logits", "as in the MD-GAN paper, lower is better", false},
    {"tvd", "Total variation distance", "between class distributions, lower is better", false},
    {"modes", "Modes covered", "Gaussian modes with samples, higher is better", true},
    {"high_quality", "High-quality samples", "fraction within 3 standard deviations of a mode, higher is better", true},
    {"kid", "Kernel distance (KID)", "lower is better", false, true},
    {"precision", "Precision", "fraction of samples on the real manifold, higher is better", true, true},
    {"recall", "Recall", "fraction of real images on the generated manifold, higher is better", true, true},
    {"density", "Density", "real neighborhoods that contain a sample, on average; higher is better", true, true},
    {"coverage", "Coverage", "fraction of real neighborhoods that contain a sample, higher is better", true, true},
};

/// Lists the metrics that Lipizzaner logs for each cell of its grid.
inline constexpr ScoreKind kCellMetrics[] = {
    {"loss_generator", "Generator loss", "mean against the neighborhood", false},
    {"loss_discriminator", "Discriminator loss", "mean against the neighborhood", false},
    {"learning_rate_generator", "Generator learning rate", "after mutation", true},
    {"learning_rate_discriminator", "Discriminator learning rate", "after mutation", true},
};

}  // namespace agon::cli
