#include "records.h"

PyMethodDef scan_methods[] = {{NULL}};
