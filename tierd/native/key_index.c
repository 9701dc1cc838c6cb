#include "records.h"

PyMethodDef key_index_methods[] = {{NULL}};
