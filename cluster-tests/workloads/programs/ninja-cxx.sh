# CMake and Ninja compile 22 C++ files of GoogleTest.
debian_packages="cmake g++ googletest ninja-build"

prepare() {
    cat >CMakeLists.txt <<'END'
cmake_minimum_required(VERSION 3.20)
project(samples CXX)
set(G /usr/src/googletest)
file(GLOB SOURCES ${G}/googlemock/src/gmock-[cims]*.cc ${G}/googletest/src/gtest-[dfmpt]*.cc ${G}/googletest/src/gtest_main.cc ${G}/googletest/samples/*_unittest.cc)
include_directories(${G}/googletest ${G}/googletest/include ${G}/googlemock/include)
foreach(COPY RANGE 1 $ENV{SCALE})
  add_library(samples${COPY} ${SOURCES})
endforeach()
END
    cmake -G Ninja -B build -DCMAKE_CXX_FLAGS=-O1
}

command="ninja -C build -j8 >&2"

result() { sha256sum build/libsamples*.a; }
