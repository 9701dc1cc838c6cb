#include "records.h"

PyMethodDef reader_methods[] = {{NULL}};
