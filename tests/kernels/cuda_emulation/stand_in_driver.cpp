// An empty libcuda.so.1; agon detects a driver by the library's name alone.
extern "C" int agon_stand_in_driver() { return 0; }
