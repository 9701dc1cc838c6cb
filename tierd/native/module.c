/* The module tierd.native._compiled. Each other C file contributes one table of functions. */
#include "records.h"

extern PyMethodDef decompress_methods[], fsync_methods[], key_index_methods[], lines_methods[], mirror_methods[],
    packed_methods[], reader_methods[], scan_methods[], shared_keys_methods[];

static int add_functions(PyObject *module) {
    PyMethodDef *tables[] = {decompress_methods, fsync_methods,  key_index_methods, lines_methods,      mirror_methods,
                             packed_methods,     reader_methods, scan_methods,      shared_keys_methods};
    for (size_t i = 0; i < sizeof tables / sizeof *tables; i++)
        if (PyModule_AddFunctions(module, tables[i]) < 0) return -1;
    return 0;
}

static PyModuleDef_Slot slots[] = {{Py_mod_exec, add_functions}, {0, NULL}};
static PyModuleDef definition = {PyModuleDef_HEAD_INIT, .m_name = "_compiled", .m_slots = slots};

PyMODINIT_FUNC PyInit__compiled(void) { return PyModuleDef_Init(&definition); }
