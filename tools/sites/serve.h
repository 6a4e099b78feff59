// The server of a federated run. It admits the sites, owns the settings and writes the results.
#pragma once

#include "engine/comm/rendezvous.h"
#include "tools/app/train/train.h"

namespace agon::app {

/// Holds the arguments of serve(). `data` is used only for evaluation.
struct ServeArguments : TrainArguments {
  int sites = 0;                                 ///< Number of sites in the run.
  int late = 0;                                  ///< Number of sites that may join after the start.
  double rejoin_delay = Address().rejoin_delay;  ///< Seconds.
  std::string listen;                            ///< HOST:PORT
  std::vector<std::string> allow;                ///< Names of the sites that may join; empty: any.
  std::vector<std::string> classes;              ///< Names of the classes that sites may have; empty: any.
  Credentials credentials;
  std::string metrics;  ///< [HOST:]PORT for /healthz and /metrics; empty: none.
};

/// Waits for the sites and trains with them. Resumes the run if all are lost and reconnect. Throws like train().
/// It needs a process of its own. It leaves the connection to the sites in `frontend.processes`: call wait_for_root()
/// or abort() on it before exiting. Until then, its threads write to `frontend`.
TrainResult serve(ServeArguments arguments, Frontend& frontend);

}  // namespace agon::app
